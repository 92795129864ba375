"""After a failed login, an error tracker that sends local variables doesn't get the password (S6)."""

import asyncio
import re
import secrets
import socket
import traceback
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App, RowlockError
from support.databases import Database
from support.django_site import DRIVERS as DJANGO_DRIVERS
from support.django_site import Site
from support.installed import require_module
from support.starting import prepare
from support.trackers import places_of
from support.zones import DRIVERS

pytestmark = [
    pytest.mark.rest,
    pytest.mark.databases("postgresql", "mariadb", "mysql", reason="S6: SQLite has no password"),
]
REASON = r"rl_nobody|Plugin '\w+' is not loaded"
"""The server's refusal. MySQL picks a random login method for an unknown user, and may lack its plugin."""
SECRET = secrets.token_hex(12)
ENGINES = [(dialect, driver) for dialect, names in DRIVERS.items() if dialect != "sqlite" for driver in names]


def stranger(database: Database) -> sa.URL:
    return database.parsed.set(username="rl_nobody", password=SECRET)


def ping() -> None: ...


def leaks(app: App) -> dict[str, list[str]]:
    """Return the places that have the password, for each way to connect that has any."""
    job = app.job(max_attempts=1, timeout=30)(ping)

    async def on_loop(call: Callable[[], Any]) -> None:
        try:
            await call()
        finally:
            await app.aclose()

    calls = {
        "enqueue": job.enqueue,
        "migrate": app.migrate,
        "list": app.jobs.list,
        "aenqueue": lambda: asyncio.run(on_loop(job.aenqueue)),
        "worker": lambda: asyncio.run(on_loop(lambda: prepare(app, wait=False))),
    }
    places = {}
    with closing(app):
        for name, call in calls.items():
            with pytest.raises(RowlockError) as failure:
                call()
            places[name] = places_of(SECRET, failure.value)
    return {name: found for name, found in places.items() if found}


@pytest.mark.parametrize("fault", ["login", "outage"])
def test_a_urls_password_is_not_sent(database: Database, fault: str) -> None:  # contract: S6
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = stranger(database)
        if fault == "outage":
            url = url.set(host="127.0.0.1", port=closed.getsockname()[1], query={})
        assert leaks(App(url.render_as_string(hide_password=False))) == {}


@pytest.mark.databases("postgresql", reason="S6: libpq has this spelling")
def test_a_password_among_the_options_is_not_sent(database: Database) -> None:  # contract: S6
    url = stranger(database)._replace(password=None).update_query_dict({"password": SECRET})
    assert leaks(App(url.render_as_string(hide_password=False))) == {}


@pytest.mark.parametrize(("dialect", "driver"), ENGINES)
def test_an_engines_password_is_not_sent(database: Database, dialect: str, driver: str) -> None:  # contract: S6
    if driver == "mysqldb":
        require_module("MySQLdb")
    url = stranger(database).set(drivername=f"{dialect}+{driver}")
    create = create_async_engine if url.get_dialect().is_async else sa.create_engine
    assert leaks(App(create(url))) == {}


async def test_a_login_that_is_given_up_sends_no_password(database: Database) -> None:  # contract: S6
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        app = App(stranger(database).set(host="127.0.0.1", port=silent.getsockname()[1], query={}))
        enqueue = asyncio.create_task(app.job(max_attempts=1, timeout=30)(ping).aenqueue())
        accepted, _ = await asyncio.get_running_loop().sock_accept(silent)
        with accepted:
            enqueue.cancel()
            with pytest.raises(asyncio.CancelledError) as failure:
                await enqueue
    await app.aclose()
    assert places_of(SECRET, failure.value) == []


@pytest.mark.parametrize("is_async", [False, True])
async def test_the_traceback_and_the_callers_variables_stay(database: Database, is_async: bool) -> None:
    # contract: S6
    app = App(stranger(database))
    job = app.job(max_attempts=1, timeout=30)(ping)

    handled: list[KeyError] = []

    def charge(card: str) -> None:
        raise KeyError

    async def view(order: str) -> None:
        try:
            charge("the card")
        except KeyError as error:
            handled.append(error)
            await job.aenqueue() if is_async else job.enqueue()

    with pytest.raises(RowlockError) as failure:
        await view("the order")
    await app.aclose()
    cause = failure.value.__cause__
    assert re.search(REASON, str(cause))
    assert any(name in "".join(traceback.format_exception(cause)) for name in ("psycopg/", "asyncpg/", "my"))
    assert "view: order" in places_of("the order", failure.value)
    assert "charge: card" in places_of("the card", handled[0])


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("dialect", "driver"), [each for each in DJANGO_DRIVERS if each[0] != "sqlite"])
def test_djangos_password_is_not_sent(
    database: Database, driver: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S6
    monkeypatch.setenv("SHOP_SECRET", SECRET)
    monkeypatch.setenv("SHOP_REASON", REASON)
    Site(tmp_path, stranger(database), driver).run(
        """
        import asyncio, os, re
        from support.trackers import places_of

        calls = {
            "enqueue": tasks.echo.enqueue,
            "aenqueue": lambda: asyncio.run(tasks.echo.aenqueue()),
            "cancel": lambda: app.jobs.cancel(1),
            "list": app.jobs.list,
            "worker": app.run_burst,
        }
        for name, call in calls.items():
            try:
                call()
            except Exception as error:
                assert re.search(os.environ["SHOP_REASON"], str(error)), error
                assert not (places := places_of(os.environ["SHOP_SECRET"], error)), (name, places)
            else:
                raise AssertionError(name)
        """
    )
