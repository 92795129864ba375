"""The programs in examples/ run as documented on every database, and their own tests pass."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rowlock.testing.servers import VARIABLES
from support.databases import Database
from support.kill import TESTS, Worker
from support.story import mostly_slow
from support.zygote import run_python

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

EXAMPLES = Path(__file__).parents[2] / "examples"
PROGRAMS = [
    "articles/articles",
    *sorted(path.stem for path in EXAMPLES.glob("*.py") if not path.stem.startswith(("test_", "conftest"))),
]
SAYS = {
    "articles/articles": ["published 'Now'", "published 'Later'", "All articles are published."],
    "digests": ["The digest of ", "Finished jobs are kept for 7 days."],
    "orders": ["paid 1990 cents", "shipped 7-0, 7-1, 7-2"],
    "mailer": ["To ann@example.org: Welcome", "To bob@example.org: Welcome", "All letters are sent."],
    "outbox": [" once more, known already", "delivery of job "],
    "reports": ["Sales: page 5 of 5 (attempt 1)", "All reports are ready."],
    "transcoding": ["account-1: Cat 1 is done", "account-2: Cat 2 is done", "All videos can be watched."],
}


def start(name: str, folder: Path, **environment: str) -> subprocess.Popen[str]:
    env = {key: value for key, value in os.environ.items() if key not in {"DATABASE_URL", "HOOK_URL", "SMTP_HOST"}}
    return subprocess.Popen(
        [sys.executable, EXAMPLES / f"{name}.py"],
        cwd=folder,
        env=env | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_the_programs_run(database: Database, dialect: str, tmp_path: Path) -> None:
    # contract: C1, C6, L8, Q11
    assert sorted(SAYS) == PROGRAMS
    on_a_server = (
        {} if dialect == "sqlite" else {"DATABASE_URL": database.sync_url.render_as_string(hide_password=False)}
    )
    ended: dict[str, tuple[str, str, int]] = {}
    for name in PROGRAMS:  # one after the other, because they share the database
        process = start(name, tmp_path, **on_a_server)
        ended[name] = (*process.communicate(timeout=60), process.returncode)
    if dialect == "sqlite":
        output, errors, code = ended.pop("mailer")
        assert (output, code) == ("", 1)
        assert errors.startswith("This example needs a server: DATABASE_URL=postgresql://…")
    for name, (output, errors, code) in ended.items():
        assert code == 0, errors
        for words in SAYS[name]:  # two threads may print into one line
            assert words in output, output + errors
    assert re.search(r"The first request is job (\d+), and the second is job \1\.", ended["digests"][0])
    assert len(re.findall(r"receipt for order:(\d+):paid", ended["outbox"][0])) == 2
    for account in (1, 2):  # each job of an account ends before the next begins
        steps = re.findall(rf"account-{account}: .+? (begins|is done)", ended["transcoding"][0])
        assert steps == ["begins", "is done"] * 3


def test_their_tests_pass(database: Database, dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: X1
    chosen = " and ".join(f"not {server}" for server in VARIABLES)
    if dialect != "sqlite":
        chosen = dialect
        monkeypatch.setenv(VARIABLES[dialect], database.url)
    options = ("-q", "-p", "no:cacheprovider", "--assert=plain", "-W", "error", "-k", chosen)
    done = run_python("-m", "pytest", *options, EXAMPLES, folder=EXAMPLES, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipped" not in done.stdout


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_says_what_it_shows_and_how_it_is_run(name: str) -> None:
    source = (EXAMPLES / f"{name}.py").read_text()
    assert f"python examples/{name}.py" in source.partition('"""\n\n')[0]
    assert (EXAMPLES / name).with_name(f"test_{Path(name).name}.py").exists()
    assert f"({name}.py)" in (EXAMPLES / "README.md").read_text()


WEB = {
    "flask_blog": (
        "flask --app blog db upgrade",
        "blog:create_app()",
        """
from blog import create_app
client = create_app().test_client()
client.post("/authors/ann/posts", data={"body": "Hello"})
id = client.post("/authors/ann/exports").json["id"]
wait_until(lambda: client.get(f"/exports/{id}").json.get("text") == "Your posts\\n- Hello")
""",
    ),
    "fastapi_shop": (
        "alembic upgrade head",
        "webshop.tasks:jobs",
        """
from fastapi.testclient import TestClient
from webshop.api import api
with TestClient(api) as client:
    client.post("/purchases", json={"email": "ann@example.org", "cents": 1250})
    wait_until(lambda: client.post("/purchases/1/reminder").status_code == 202)
""",
    ),
}


@mostly_slow("postgresql")
@pytest.mark.parametrize("name", WEB)
def test_a_web_application_runs_with_a_real_worker(
    name: str, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    migrate, app, visit = WEB[name]
    folder = shutil.copytree(EXAMPLES / name, tmp_path / name)
    monkeypatch.setenv("DATABASE_URL", database.sync_url.render_as_string(hide_password=False))
    monkeypatch.setenv("PYTHONPATH", str(TESTS))
    subprocess.run([sys.executable, "-m", *migrate.split()], cwd=folder, check=True)
    worker = Worker([sys.executable, "-m", "rowlock", "run", app], folder, database.url, 0)
    try:
        worker.ready(60)
        subprocess.run([sys.executable, "-c", f"from support.waiting import wait_until{visit}"], cwd=folder, check=True)
    finally:
        worker.reap()


def test_the_celery_shop_runs_with_a_real_worker(tmp_path: Path) -> None:
    # contract: Y2
    folder = shutil.copytree(EXAMPLES / "celery_shop", tmp_path / "celery_shop")
    worker = Worker([sys.executable, "-m", "celery", "-A", "celery_shop:celery", "worker", "-c", "2"], folder, "", 0)
    try:
        done = subprocess.run([sys.executable, "celery_shop.py"], cwd=folder, capture_output=True, text=True)
        assert done.stdout == "Ann owes 21.00\n", done.stderr + worker.stderr
    finally:
        worker.reap()
