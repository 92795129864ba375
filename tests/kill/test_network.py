"""Connections that break or go silent during a claim or a settlement (L1, K2)."""

import socket
import time

import pytest
import sqlalchemy as sa

from support.databases import Citus, Database, MySQL
from support.proxy import Proxy
from support.story import Table, complaints, logged, wait_logged
from support.waiting import wait_until

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite uses no network")
LOST = ["reset", pytest.param("blackhole", marks=pytest.mark.slow)]  # a blackhole takes 10 s to time out


def visible_commits(database: Database) -> str:
    """Return source that turns off prepared statements on Citus. The proxy can't recognise a prepared COMMIT."""
    return "\napp.databases['default'].note_pooler(detected=True)" if isinstance(database, Citus) else ""


# contract: L1, L6
@pytest.mark.core
@pytest.mark.parametrize("then", LOST)
@pytest.mark.parametrize("is_full", [False, True], ids=["alone", "with a claim"])
def test_a_settlement_whose_response_is_lost_recognises_its_own_effect(
    kill_kit, database: Database, engine: sa.Engine, then: str, is_full: bool
) -> None:
    kit = kill_kit(
        """
    async def work(ctx: Context) -> None:
        note("start", ctx)
        await ahold("middle", ctx)
        if ctx.job == "retries":
            raise Retry(delay=3600)
        if ctx.job == "gives up":
            raise Dead("enough")

    for name in ("succeeds", "retries", "gives up"):
        jobs.job(name=name, max_attempts=3, timeout=60, lease=60)(work)
    """,
        after="app.on('settled')(lambda event: note('settled', event))" + visible_commits(database),
        job={"workers": 3 if is_full else 4, "poll_ms": 50},  # after a full claim, a success goes with the next one
    )
    for job in kit.module.jobs.jobs:
        job.enqueue()
    table = Table(engine)
    with Proxy(database.parsed) as proxy:
        worker = kit.start(url=proxy.url)
        kit.wait_for("middle", 3)
        is_in_mariadbs_claim = is_full and database.dialect != "postgresql"
        if isinstance(database, MySQL | Citus) or is_in_mariadbs_claim:  # a transaction, which sends no token
            proxy.after(b"SET state = 'succeeded'", then, commit=True)
        else:  # the next statement with this token settles: it is not renewed for a third of its lease
            proxy.after(table.one("succeeds").token.encode(), then)
        kit.release("middle")
        proxy.cut.wait()
        kit.wait_for("settled", 3)
        assert table.ends() == {
            "succeeds": ("succeeded", 1, None),
            "retries": ("pending", 1, table.one("retries").error_category),
            "gives up": ("dead", 1, "rejected"),
        }
        assert len(kit.effects("start")) == len(kit.effects("settled")) == 3
        assert not logged([worker], "WARNING", "lost its claim")
        worker.term()
        assert worker.wait() == 0
    assert not complaints([worker], dead=table.one("gives up").id)


# contract: C4, C9, K2
@pytest.mark.core
@pytest.mark.parametrize("then", LOST)
def test_a_lost_claim_response_costs_no_attempt(kill_kit, database: Database, engine: sa.Engine, then: str) -> None:
    kit = kill_kit(
        """
    @jobs.job(name="work", max_attempts=1, timeout=60, lease=6)
    def work(ctx: Context) -> None:
        note("start", ctx)
    """,
        after=visible_commits(database),
        job={"poll_ms": 50},
    )
    work, table = kit.module.work, Table(engine)
    with Proxy(database.parsed) as proxy:
        worker = kit.start(url=proxy.url).ready()
        wait_until(kit.module.app.workers.list)  # the worker has said its name
        claimed_by = f"{socket.gethostname()}:{worker.pid}".encode()
        is_one_statement = database.dialect == "postgresql" and not isinstance(database, Citus)
        proxy.after(claimed_by, then, commit=not is_one_statement)
        work.enqueue_many([None] * 3)
        proxy.cut.wait()
        table.wait(lambda rows: all(row.state == "succeeded" for row in rows), 60, kit.story)
        assert {row.attempt for row in table.rows()} == {1}
        assert [one.attempt for one in kit.effects("start")] == [1, 1, 1]
        worker.term()
        assert worker.wait() == 0
    assert not complaints([worker])


# contract: L3, L7, K2
def test_a_partitioned_worker_loses_its_lease_and_another_takes_over(
    kill_kit, database: Database, engine: sa.Engine
) -> None:
    """The network drops all packets without an error. The worker's own clock tells it that the lease expired."""
    kit = kill_kit(
        """
    @jobs.job(name="work", max_attempts=3, timeout=60, lease=1.5)
    async def work(ctx: Context) -> None:
        note("start", ctx)
        if ctx.attempt > 1:
            return
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            note(f"told {ctx.stop_reason}", ctx)
    """,
        job={"poll_ms": 50},
    )
    kit.module.work.enqueue()
    table = Table(engine)
    with Proxy(database.parsed) as proxy:
        worker = kit.start(url=proxy.url)
        kit.wait_for("start")
        other = kit.start().ready()
        proxy.mode("blackhole")
        dark = time.time()
        told = kit.wait_for("told lost")[0]
        assert told.at - dark < 1.5 + 0.75 + 2  # the lease, L3's bound, and a margin for a busy machine
        table.wait(lambda rows: rows[0].state == "succeeded", story=kit.story)
        assert [one.pid for one in kit.effects("start")] == [worker.pid, other.pid]
        assert table.one("work").attempt == 2
    assert not complaints(kit.workers)


# contract: K2
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_worker_recovers_from_silent_refused_and_slow_networks(
    kill_kit, database: Database, engine: sa.Engine
) -> None:
    kit = kill_kit(
        """
    @jobs.job(name="work", max_attempts=3, timeout=60, lease=60)
    def work(ctx: Context) -> None:
        note("start", ctx)
    """,
        job={"poll_ms": 50},
    )
    work, table = kit.module.work, Table(engine)
    with Proxy(database.parsed) as proxy:
        # asyncpg leaves an unread exception behind if a timeout cancels its login just before it asks for TLS.
        options = "?sslmode=disable" if database.dialect == "postgresql" else ""
        worker = kit.start(url=proxy.url + options).ready()
        for number, mode in enumerate(("blackhole", "refuse", "reset", "delay"), start=1):
            proxy.mode(mode, 0.3)
            time.sleep(0 if mode == "delay" else 15)
            if mode != "delay":
                proxy.mode("pass")
            work.enqueue_many([None] * 20)
            table.wait(lambda rows, n=number: sum(row.state == "succeeded" for row in rows) == 20 * n, 60, kit.story)
            if mode != "delay":
                wait_logged(worker, "WARNING", "works again")
                assert len(logged([worker], "WARNING", "'default' is failing")) <= number
        assert {row.attempt for row in table.rows()} == {1}
        assert len(kit.effects("start")) == 80
        proxy.mode("blackhole")  # the drain still ends, with exit code 1 if the last settlement's response was lost
        worker.term()
        assert worker.wait(60) in (0, 1)
    assert not complaints([worker])
