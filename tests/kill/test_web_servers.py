"""Enqueue under real web servers, in their forking, threaded and green modes (E8)."""

import http.client
import importlib.util
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.store import schema
from support.databases import Database
from support.installed import skip_or_fail
from support.own import free_port
from support.waiting import wait_until

SHOP = """
import asyncio, contextlib, os, time
import sqlalchemy as sa
from rowlock import App, BatchEnded
from rowlock.errors import NotFinished

app = App(os.environ["SHOP_URL"])
engine = sa.create_engine(os.environ["SHOP_ENGINE_URL"], poolclass=sa.NullPool)

@app.job(max_attempts=1, timeout=30, name="note")
def note(what: str) -> None: ...

@app.job(max_attempts=1, timeout=30, name="then")
def then(batch: BatchEnded) -> None: ...

def view(path):
    with engine.connect() as conn, app.bind(conn):
        time.sleep(0.01)  # other requests run meanwhile, each with its own binding
        note.enqueue(f"{path} rolled back")
        conn.rollback()
        id = note.enqueue(f"{path} committed").id
        conn.commit()
    with app.batch(then=then) as batch:
        note.using(batch=batch).enqueue(f"{path} batch")
    with contextlib.suppress(NotFinished):
        note.wait_result(id, timeout=0.01)

def wsgi(environ, respond):
    if (path := environ["PATH_INFO"]) != "/":
        note.enqueue(f"{path} alone")
        view(path)
    respond("200 OK", [])
    return [b"ok"]

async def asgi(scope, receive, send):
    if scope["type"] != "http":
        raise NotImplementedError
    if (path := scope["path"]) != "/":
        await note.aenqueue(f"{path} alone")
        await asyncio.to_thread(view, path)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})

with app.batch(then=then):  # a server that preloads forks with open connections in both pools
    pass
"""
EVENTLET = """
import eventlet
eventlet.monkey_patch()
import eventlet.wsgi, shop, sys
eventlet.wsgi.server(eventlet.listen(("127.0.0.1", int(sys.argv[1]))), shop.wsgi)
"""
GUNICORN = "gunicorn shop:wsgi -b 127.0.0.1:{port} -w 2 -k"
UWSGI = "uwsgi --module shop:wsgi --http-socket 127.0.0.1:{port} --master --processes 2"
SERVERS = {
    "gunicorn-sync": f"{GUNICORN} sync",
    "gunicorn-sync-preload": f"{GUNICORN} sync --preload",
    "gunicorn-gthread": f"{GUNICORN} gthread --threads 4",
    "gunicorn-gthread-preload": f"{GUNICORN} gthread --threads 4 --preload",
    "gunicorn-gevent": f"{GUNICORN} gevent",
    "gunicorn-gevent-preload": f"{GUNICORN} gevent --preload",
    "uwsgi": UWSGI,
    "uwsgi-threads": f"{UWSGI} --threads 4",
    "waitress": "waitress-serve --listen 127.0.0.1:{port} shop:wsgi",
    "uvicorn": "uvicorn shop:asgi --port {port} --workers 2",
    "hypercorn": "hypercorn shop:asgi -b 127.0.0.1:{port}",
    "granian": "granian shop:asgi --interface asginl --port {port}",
    "eventlet": "python green.py {port}",  # gunicorn has dropped its eventlet worker
}
CASES = [
    *(("postgresql", server) for server in SERVERS),
    *((dialect, "gunicorn-gevent-preload") for dialect in ("sqlite", "mariadb", "mysql")),
]


def status(port: int, path: str) -> int | None:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=40)) as client, suppress(OSError):
        client.request("GET", path)
        with client.getresponse() as response:
            return response.status
    return None


@pytest.mark.sql("postgresql")
@pytest.mark.parametrize(("dialect", "server"), CASES)
def test_web_requests_can_enqueue(app: App, database: Database, engine: sa.Engine, tmp_path: Path, server: str) -> None:
    # contract: E8 E2 K4
    if server.startswith("uwsgi") and not importlib.util.find_spec("pyuwsgi"):
        skip_or_fail("uWSGI isn't installed; run `make venv-compiled`")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "green.py").write_text(EVENTLET)
    port, log, paths = free_port(), tmp_path / "log", [f"/{n}" for n in range(12)]
    program, *arguments = SERVERS[server].format(port=port).split()
    urls = {"SHOP_URL": database.url, "SHOP_ENGINE_URL": engine.url.render_as_string(hide_password=False)}
    with log.open("w") as output:
        process = subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=tmp_path,
            env=os.environ | urls | {"HOME": str(tmp_path)},  # gunicorn puts a control socket there
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        wait_until(lambda: status(port, "/") == 200 or process.poll() is not None, 60, log.read_text)
        with ThreadPoolExecutor(6) as clients:
            assert set(clients.map(lambda path: status(port, path), paths)) == {200}, log.read_text()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    with engine.connect() as conn:
        payloads = conn.execute(sa.select(schema.job.c.payload).where(schema.job.c.job == "note")).scalars().all()
    assert sorted(re.findall(r"/\d+ \w+", " ".join(payloads))) == sorted(
        f"{path} {how}" for path in paths for how in ("alone", "committed", "batch")
    )


@pytest.mark.parametrize(("patch", "processes"), [("gevent.monkey.patch_all()", "2"), ("eventlet.monkey_patch()", "1")])
def test_a_worker_refuses_a_monkey_patched_process(tmp_path: Path, patch: str, processes: str) -> None:
    # contract: E8
    (tmp_path / "shop.py").write_text(
        f"import {patch.rpartition('.')[0]}\n{patch}\n"
        "from rowlock import App\n"
        "app = App('sqlite:///jobs.db')\n"
        "@app.job(max_attempts=1, timeout=5)\n"
        "def ping() -> None: ...\n"
    )
    command = [sys.executable, "-m", "rowlock", "run", "shop:app", "--processes", processes]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert f"{patch.partition('.')[0]} has monkey-patched this process" in done.stderr


def test_sync_calls_on_an_async_engine_are_refused_under_gevent() -> None:
    # contract: E8 C8
    program = (
        "import gevent.monkey; gevent.monkey.patch_all()\n"
        "from sqlalchemy.ext.asyncio import create_async_engine\n"
        "from rowlock import App\n"
        "App(create_async_engine('postgresql+asyncpg://127.0.0.1:1/shop')).migrate()\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert "UnsupportedDatabase: gevent has monkey-patched this process" in done.stderr
