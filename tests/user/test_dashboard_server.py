"""`rowlock web` and `rowlock demo --web` as processes: behind nginx, with slow clients, and across a kill."""

import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from select import select
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

import httpx2
import pytest
import trustme

from rowlock import App
from rowlock.store.history import QUARTER, Period, read_history
from support.crawler import Target, crawl, targets_in
from support.installed import skip_or_fail
from support.waiting import BOUND, wait_until
from support.zygote import Forked, run_python

pytestmark = pytest.mark.rest
PASSWORD = "a long enough password"
DOCS = Path(__file__).parents[2] / "docs" / "guides/watch-and-repair/dashboard.md"
LOGIN = Target("POST", "login", (("name", "ann"), ("password", PASSWORD)))


@contextmanager
def command(folder: Path, *arguments: str, **environment: str) -> Iterator[tuple[Any, str]]:
    """Run a command, and yield its process and the address that it prints."""
    log = folder / "output"
    log.write_text("")
    process = Forked(["-m", "rowlock", *arguments], folder, {**os.environ, **environment}, log)
    try:
        yield process, wait_until(lambda: re.search(r"ready: (http\S+)\n", log.read_text()), 60, log.read_text)[1]
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait(BOUND)


def write_program(folder: Path, more: str = "", **web: str) -> None:
    app = f"App('sqlite:///shop.db', settings={ {'web': {'port': 0, **web}} })"
    (folder / "shop.py").write_text(f"from rowlock import App\napp = {app}\napp.migrate()\n{more}")


@contextmanager
def nginx(folder: Path, location: str, upstream: str, base_url: str) -> Iterator[Any]:
    """Run nginx on a Unix socket, and yield a client for it."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        skip_or_fail("needs nginx: apt-get install nginx")
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    authority.issue_cert("example.com").private_key_and_cert_chain_pem.write_to_path(folder / "tls.pem")
    temporary = "".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    with TemporaryDirectory() as short:  # a socket's path has a length limit
        (folder / "nginx.conf").write_text(f"""
            daemon off; master_process off; pid nginx.pid; events {{}}
            http {{ access_log off; {temporary} server {{
                listen unix:{short}/socket {"ssl" if base_url.startswith("https") else ""};
                ssl_certificate tls.pem; ssl_certificate_key tls.pem;
                proxy_http_version 1.1;
                {location.replace("127.0.0.1:8001", urlsplit(upstream).netloc)}
            }} }}""")
        with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
            try:
                wait_until((folder / "nginx.pid").exists)
                transport = httpx2.HTTPTransport(uds=f"{short}/socket", verify=context)
                with httpx2.Client(
                    transport=transport, base_url=base_url, follow_redirects=True, timeout=BOUND
                ) as client:
                    yield client
            finally:
                process.kill()


def test_a_plain_nginx_doesnt_open_the_dashboard(tmp_path: Path) -> None:  # contract: D3
    write_program(tmp_path)
    with (
        command(tmp_path, "web", "shop:app") as (_, url),
        nginx(tmp_path, "location / { proxy_pass http://127.0.0.1:8001; }", url, "http://example.com") as client,
    ):
        pause = Target("POST", "/queues", (("action", "pause"), ("name", "default")))
        assert client.get("/jobs").status_code == pause.send(client).status_code == 403
        home = client.get(f"/?{urlsplit(url).query}").url
        assert re.fullmatch(r"http://example\.com/\w{32}/", str(home))
        assert pause._replace(path=f"{home.path}queues").send(client).status_code == 200


@pytest.mark.parametrize(("scheme", "strips"), [("http", False), ("https", False), ("https", True)])
def test_the_documented_proxy_configuration_works(tmp_path: Path, scheme: str, strips: bool) -> None:  # contract: D3
    [location] = re.findall(r"location /rowlock/ \{.*?\}", DOCS.read_text(encoding="utf-8"), re.DOTALL)
    location, origin = location.replace("8001;", "8001/;" if strips else "8001;"), f"{scheme}://example.com"
    write_program(tmp_path, password=PASSWORD, path="/rowlock")
    with command(tmp_path, "web", "shop:app") as (_, url), nginx(tmp_path, location, url, origin) as client:
        [form] = (each for each in targets_in("/", client.get("/rowlock/queues").text) if each.method == "POST")
        assert {cookie.secure for cookie in client.cookies.jar} == {scheme == "https"}
        client.headers["origin"] = origin
        login = LOGIN._replace(path=f"{form.path}?then={dict(form.fields)['then']}")
        assert login.send(client).url == f"{origin}/rowlock/queues"
        assert {(cookie.path, cookie.secure) for cookie in client.cookies.jar} == {("/rowlock/", scheme == "https")}
        pages = crawl(client, [Target("GET", "/rowlock/")])
        assert all(each.path.startswith("/rowlock/") for each in pages)
        assert {page.status_code for page in pages.values() if page} == {200}
        assert Target("POST", "/rowlock/logout").send(client).url == f"{origin}/rowlock/login"
    assert "login of 'ann'" in (tmp_path / "output").read_text()


def test_logins_and_logouts_survive_a_kill(tmp_path: Path) -> None:  # contract: D3
    write_program(tmp_path, password=PASSWORD)
    with httpx2.Client(timeout=BOUND, trust_env=False) as client:
        with command(tmp_path, "web", "shop:app") as (_, client.base_url):
            client.get("login")
            copy = {"cookie": f"rowlock_login={LOGIN.send(client).cookies['rowlock_login']}"}
        with command(tmp_path, "web", "shop:app") as (_, client.base_url):
            assert client.get("audit", headers=copy).status_code == 200
            Target("POST", "logout").send(client)
        with command(tmp_path, "web", "shop:app") as (_, client.base_url):
            assert client.get("audit", headers=copy).status_code == 303


PARTIAL = (b"", b"GET / HTTP/1.1\r\nX: ", b"POST /login HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\n")


def test_slow_clients_dont_exhaust_file_descriptors(tmp_path: Path) -> None:  # contract: D3
    limits = "import rowlock.web.protocol as p; p.TIMEOUT_S = 600\n"
    limits += "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (700, 700))"
    write_program(tmp_path, limits, password=PASSWORD)
    with command(tmp_path, "web", "shop:app") as (_, url), ExitStack() as stack:
        for start in PARTIAL * 250:
            stack.enter_context(socket.create_connection(("127.0.0.1", urlsplit(url).port), BOUND)).sendall(start)
        assert httpx2.get(f"{url}login", timeout=BOUND, trust_env=False).status_code == 200
    assert (tmp_path / "output").read_text().count("dropping the slowest clients") == 1


def test_the_deadline_covers_the_whole_request(tmp_path: Path) -> None:  # contract: D3
    write_program(tmp_path, "import rowlock.web.protocol as p; p.TIMEOUT_S = 0.2", password=PASSWORD)
    with command(tmp_path, "web", "shop:app") as (_, url):
        for start in PARTIAL:
            with socket.create_connection(("127.0.0.1", urlsplit(url).port)) as client, suppress(ConnectionError):
                client.sendall(start)
                wait_until(lambda: select([client], [], [], 0)[0] or client.sendall(b"G"))


def test_a_request_above_a_limit_is_dropped(tmp_path: Path) -> None:  # contract: D3
    def cookies(number: int) -> dict[str, str]:
        return {"Cookie": "; ".join(f"c{n}=1" for n in range(number))}

    write_program(tmp_path, "import rowlock.web.protocol as p; p.MAX_BYTES = 12_000", password=PASSWORD)
    with command(tmp_path, "web", "shop:app") as (_, url), httpx2.Client(timeout=BOUND, trust_env=False) as client:
        for headers in (cookies(1_100), {"Note": "a" * 12_000}):
            with pytest.raises((httpx2.ReadError, httpx2.RemoteProtocolError)):
                client.get(f"{url}login", headers=headers)
        for _ in range(10):  # each request has its own limits
            assert client.get(f"{url}login", headers=cookies(180)).status_code == 200


def test_a_request_in_too_many_pieces_is_dropped(tmp_path: Path) -> None:  # contract: D3
    write_program(tmp_path, "import rowlock.web.protocol as p; p.TIMEOUT_S = 600; p.MAX_READS = 5", password=PASSWORD)
    with (
        command(tmp_path, "web", "shop:app") as (_, url),
        socket.create_connection(("127.0.0.1", urlsplit(url).port)) as client,
        suppress(ConnectionError),
    ):
        wait_until(lambda: select([client], [], [], 0)[0] or client.sendall(b"G"))


@pytest.mark.parametrize("verb", ["check", "web"])
def test_a_short_password_fails_early(tmp_path: Path, verb: str) -> None:  # contract: D3
    write_program(tmp_path, password="short")
    done = run_python("-m", "rowlock", verb, "shop:app", folder=tmp_path)
    assert (done.returncode, "ready" in done.stderr) == (1, False)
    assert "web.password has 5 characters" in done.stdout + done.stderr


def test_options_override_the_host_and_the_port(tmp_path: Path, database_url: str) -> None:  # contract: D1
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        app = f"App({database_url!r}, settings={ {'web': {'host': '192.0.2.1', 'port': port}} })"
        (tmp_path / "shop.py").write_text(f"from rowlock import App\napp = {app}\napp.migrate()")
        web = ("web", "shop:app", "--host", "127.0.0.1")
        refused = run_python("-m", "rowlock", *web, folder=tmp_path)
        assert (refused.returncode, "--port" in refused.stderr) == (1, True)
        with command(tmp_path, *web, "--port", "0") as (_, url):
            assert httpx2.get(url, follow_redirects=True, timeout=BOUND, trust_env=False).status_code == 200


def test_a_public_host_needs_the_password(tmp_path: Path) -> None:  # contract: D3
    web = ("web", "shop:app", "--host", "0.0.0.0")
    write_program(tmp_path)
    refused = run_python("-m", "rowlock", *web, folder=tmp_path)
    assert (refused.returncode, "Set web.password" in refused.stderr) == (1, True)
    write_program(tmp_path, password=PASSWORD)
    with command(tmp_path, *web) as (_, url):
        assert urlsplit(url).hostname == "0.0.0.0"
        assert httpx2.get(url, timeout=BOUND, trust_env=False).headers["location"].startswith("/login")


def test_the_demo_has_a_history_and_problems_that_a_replay_solves(tmp_path: Path) -> None:  # contract: D1
    began = datetime.now(UTC)
    with (
        command(tmp_path, "demo", "--web", "--output", "out") as (process, url),
        closing(App(f"sqlite:///{tmp_path}/out/sample-shop.db")) as app,
        httpx2.Client(follow_redirects=True, timeout=BOUND, trust_env=False) as visitor,
    ):
        overview = visitor.get(url)
        assert "demo/shop.py:" in overview.text  # where an error was raised
        assert {problem.kind for problem in app.status().problems} == {"dead", "outstanding_compensation"}
        *day, _current = app.databases["default"].run(read_history, Period(96, QUARTER)).values()
        assert all(each.succeeded for each in day)
        waiting = app.jobs.list(state="waiting").items
        assert len({[*app.steps.get(job.id).steps][-1].name for job in waiting}) >= 4

        def post(path: str, **fields: object) -> None:
            visitor.post(overview.url.join(path), data={"token": visitor.cookies["rowlock_token"], **fields})

        dead = [job.id for job in app.jobs.list(state="dead").items]
        for id in dead:
            post("change", action="replay", id=id)
        wait_until(lambda: {app.jobs.get(id).state for id in dead} == {"succeeded"}, 60)
        order = next(job.id for job in waiting if job.job == "shop.fulfil")
        question = re.findall('name="wait" value="(.*?)"', visitor.get(overview.url.join(f"jobs/{order}")).text)[0]
        post(f"jobs/{order}", signal="approval", value="false", wait=question)
        wait_until(lambda: app.jobs.get(order).is_compensating, 60)
        wait_until(lambda: app.jobs.list(job="shop.send_invoice").items[0].created_at > began, 60)  # live orders
        process.send_signal(signal.SIGINT)
        assert process.wait(BOUND) == 0
    assert "Traceback" not in (tmp_path / "output").read_text()


def test_the_demo_names_the_missing_extra(tmp_path: Path) -> None:  # contract: D1
    (tmp_path / "main.py").write_text(
        "import runpy, sys; sys.modules['jinja2'] = None; runpy.run_module('rowlock', run_name='__main__')"
    )
    done = run_python("main.py", "demo", "--web", folder=tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "pip install 'rowlock[web]'" in done.stderr
