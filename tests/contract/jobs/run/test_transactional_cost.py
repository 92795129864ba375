"""What a transactional job sends besides its handler's statements, and the limit that it gets (L8, K2)."""

from collections.abc import Callable
from contextlib import nullcontext
from itertools import pairwise
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context
from rowlock.store.dialects.connector import MARGIN_S
from support import pooler
from support.databases import Database
from support.live import Live
from support.proxy import Proxy

pytestmark = pytest.mark.sql
TIMEOUTS = (60, 30, 60, 30, 30, 45, 60, 60)
"""Each follows the same timeout, a shorter one or a longer one."""


async def run_in_turn(live: Live, job: Any, timeouts: tuple[int, ...]) -> None:
    jobs = [job.using(timeout=seconds).enqueue() for seconds in timeouts]
    async with live.worker():
        states = [(await live.ended(each)).state for each in jobs]
    assert set(states) == {"succeeded"}


def with_driver(url: str, driver: str) -> str:
    parsed = sa.make_url(url)
    return parsed.set(drivername=f"{parsed.get_backend_name()}+{driver}").render_as_string(hide_password=False)


@pytest.mark.parametrize(
    ("dialect", "driver", "is_async", "usual", "after_another_timeout"),
    [
        pytest.param("postgresql", "psycopg", False, 8, 8, marks=pytest.mark.main),
        ("postgresql", "psycopg", True, 8, 8),
        ("postgresql", "psycopg2", False, 9, 9),  # it sends a request of its own around the reset
        ("postgresql", "asyncpg", True, 9, 10),  # this driver and the next take one statement at a time
        ("mariadb", "pymysql", False, 8, 9),
        ("mysql", "asyncmy", True, 8, 9),
    ],
)
async def test_a_job_takes_eight_requests(  # contract: L8
    app_factory: Callable[..., App],
    database: Database,
    driver: str,
    is_async: bool,
    usual: int,
    after_another_timeout: int,
) -> None:
    at_start: list[int] = []

    def note() -> None:
        at_start.append(proxy.requests)

    async def anote() -> None:
        note()

    warm_up = TIMEOUTS * 2  # preparing a statement takes a request, and psycopg does it after five runs
    with Proxy(database.url) as proxy:
        live = Live(app_factory, database, url=with_driver(proxy.url, driver), workers=1)
        job = live.jobs.job(name="note", max_attempts=1, timeout=60, transactional=True)(anote if is_async else note)
        proxy.counts_from = b"SAVEPOINT rowlock_handler"
        await run_in_turn(live, job, warm_up + TIMEOUTS)
        await live.app.aclose()
    requests = [after - before for before, after in pairwise(at_start[len(warm_up) - 1 :])]
    keeps_first_limit = database.dialect == "postgresql"
    of_session = [TIMEOUTS[0]] * len(TIMEOUTS) if keeps_first_limit else [warm_up[-1], *TIMEOUTS[:-1]]
    differs = [own != other for own, other in zip(TIMEOUTS, of_session, strict=True)]
    assert requests == [after_another_timeout if each else usual for each in differs]


def limit_s(conn: sa.Connection) -> int:
    """Return how long the server waits for this session within a transaction."""
    if conn.dialect.name != "postgresql":
        return conn.exec_driver_sql("SELECT @@SESSION.net_read_timeout").scalar_one()
    query = "SELECT extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval)"
    return int(conn.exec_driver_sql(query).scalar_one())


@pytest.mark.parametrize(
    ("dialect", "driver", "way"),
    [
        pytest.param("postgresql", "psycopg", "direct", marks=pytest.mark.main),
        ("postgresql", "psycopg", "prepares all"),
        ("postgresql", "psycopg", "pooler"),
        ("postgresql", "psycopg2", "direct"),
        ("postgresql", "asyncpg", "direct"),
        ("mariadb", "pymysql", "direct"),
        ("mysql", "pymysql", "direct"),
    ],
)
async def test_each_job_has_the_limit_of_its_own_timeout(  # contract: K2
    app_factory: Callable[..., App], database: Database, driver: str, way: str
) -> None:
    if way == "pooler":
        pooler.require()
    limits: list[int] = []

    def note(conn: sa.Connection) -> None:
        limits.append(limit_s(conn))
        conn.exec_driver_sql("ROLLBACK TO SAVEPOINT rowlock_handler")  # as a failed statement does on PostgreSQL
        limits.append(limit_s(conn))
        if way == "prepares all":
            conn.connection.driver_connection.prepare_threshold = 0

    def work(ctx: Context) -> None:
        note(ctx.connection)

    async def awork(ctx: Context) -> None:
        await ctx.aconnection.run_sync(note)

    app_factory().close()
    with pooler.pooled(database) if way == "pooler" else nullcontext(database.url) as url:
        live = Live(app_factory, database, url=with_driver(url, driver), workers=1)
        declare = live.jobs.job(name="work", max_attempts=1, timeout=60, transactional=True)
        await run_in_turn(live, declare(awork if driver == "asyncpg" else work), TIMEOUTS)
        await live.app.aclose()
    assert limits[::2] == limits[1::2] == [seconds + MARGIN_S for seconds in TIMEOUTS]
