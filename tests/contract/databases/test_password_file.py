"""A password from `.pgpass` works for the sync calls, the worker and the handlers alike (C8)."""

import importlib.util
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App, Context
from rowlock.store.dialects.postgresql.passwords import find_password
from support.secured import secured
from support.urls import plain


def write_password_file(folder: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> Path:
    path = folder / ".pgpass"
    path.write_text(text)
    path.chmod(0o600)
    monkeypatch.setenv("HOME", str(folder))
    for name in ("PGPASSFILE", "PGPASSWORD", "PGHOST", "PGPORT", "PGUSER", "PGDATABASE"):
        monkeypatch.delenv(name, raising=False)
    return path


@pytest.mark.rest
@pytest.mark.sql("postgresql")
@pytest.mark.parametrize("dialect", ["postgresql"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "psycopg2"])
@pytest.mark.parametrize(
    ("password", "written", "empty_variable"),
    [
        ("se:cr\\et", r"se\:cr\\et", None),
        ("secret ", "secret :a comment", None),
        ("secret", "secret", "PGPASSWORD"),
        ("secret", "secret", "PGPASSFILE"),
    ],
    ids=["escapes", "space", "empty PGPASSWORD", "empty PGPASSFILE"],
)
def test_every_connection_logs_in(
    dialect: str,
    driver: str,
    password: str,
    written: str,
    empty_variable: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # contract: C8
    server, find_spec = secured(dialect), importlib.util.find_spec
    url = server.new_url()._replace(password=None)
    server.set_password("app", password)
    write_password_file(tmp_path, monkeypatch, f"*:*:*:other:wrong\nlocalhost:{url.port}:*:app:{written}\n")
    if empty_variable:
        monkeypatch.setenv(empty_variable, "")
    if driver == "psycopg2":  # then async handlers use asyncpg
        monkeypatch.setattr("importlib.util.find_spec", lambda name: None if name == "psycopg" else find_spec(name))
    app = App(plain(url).replace("postgresql:", "postgresql+asyncpg:") if driver == "asyncpg" else plain(url))

    @app.job(name="send", max_attempts=1, timeout=30, transactional=True)
    async def send(ctx: Context) -> None:
        await ctx.aconnection.execute(sa.text("SELECT 1"))

    try:
        app.migrate()
        job = send.enqueue()
        app.run_burst()
        assert app.jobs.get(job.id).state == "succeeded"
    finally:
        app.close()


LINES = r"""#db:5432:shop:ada:commented out
db:5432:shop:ada
db:5433:shop:ada:by port
db:5432:shop:ada:exact
\:\:1:*:*:ada:by address
/run/shop:*:*:ada:by folder
localhost:5432:ada:ada:by default
db:*:*:*:any user
"""


@pytest.mark.parametrize(
    ("address", "variables", "password"),
    [
        ("ada@db/shop", {}, "exact"),
        ("ada@db:5433/shop", {}, "by port"),
        ("ada@/shop?host=db:5433", {}, "by port"),
        ("ada@[::1]/shop", {}, "by address"),
        ("ada@/shop?host=/run/shop", {}, "by folder"),
        ("ada@", {}, "by default"),
        ("bob@db/shop", {}, "any user"),
        ("", {"PGHOST": "db", "PGPORT": "5433", "PGUSER": "ada", "PGDATABASE": "shop"}, "by port"),
        ("ada@db/shop", {"PGPASSWORD": "variable"}, "variable"),
        ("ada@another/shop", {}, None),
    ],
)
def test_the_first_line_that_matches_has_the_password(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str, variables: dict[str, str], password: str | None
) -> None:
    # contract: C8
    write_password_file(tmp_path, monkeypatch, LINES)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert find_password(sa.make_url(f"postgresql://{address}")) == password


def test_a_file_that_others_can_read_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C8
    write_password_file(tmp_path, monkeypatch, LINES).chmod(0o640)
    assert find_password(sa.make_url("postgresql://ada@db/shop")) is None
