"""The steps of docs/upgrading/index.md lose and repeat nothing while a released version enqueues and works (S1).

The tables of 0.1 change under that load. Those of 0.2 need no migration.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
import sqlalchemy as sa

from support import released
from support.effects import Effect
from support.kill import KillKit, Worker
from support.story import Table
from support.waiting import wait_until

PATIENCE = 120  # seconds; five processes share the machine with other tests
PROGRAM = """
import fcntl, itertools, signal
from pathlib import Path
from typing import Any

import rowlock
import sqlalchemy as sa
from rowlock.errors import DatabaseBusy, TransactionConflict

print("source:", rowlock.__file__)

metadata = sa.MetaData()
sale = sa.Table("sale", metadata, sa.Column("number", sa.Integer))
ledger = sa.Table("ledger", metadata, sa.Column("number", sa.Integer), sa.Column("writer", sa.String(20)))
columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("lease", sa.DateTime)
mail = sa.Table("mail", metadata, *columns, sqlite_autoincrement=True)
options = {"max_attempts": 5, "timeout": 60}
holds_lock = threading.Event()

@jobs.job(name="retried", **options)
async def retried(ctx: Context, number: int) -> Retry | None:
    if ctx.attempt == 1:
        return Retry(delay=0.05)
    note(f"retried {number}")

@jobs.job(name="book", transactional=True, **options)
def book(ctx: Context, number: int) -> None:
    ctx.connection.execute(ledger.insert().values(number=number, writer="job"))
    if holds_lock.is_set():
        os.kill(os.getpid(), signal.SIGKILL)

@jobs.job(name="locked", lock="shelf:{shelf}", **options)
def locked(number: int, shelf: int) -> None:
    with open(f"shelf-{shelf}", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # a second holder logs a traceback
        if Path(f"crash-{os.getpid()}").exists() and not holds_lock.is_set():
            holds_lock.set()
            hold("until the crash")
        time.sleep(0.02)
        note(f"locked {number}")

@jobs.job(name="echo", keep_result="1h", **options)
def echo(what: str, number: int) -> int:
    note(f"{what} {number}")
    return number

@jobs.job(name="workflow", **options)
def workflow(ctx: Context, number: int) -> None:
    ctx.step("first", note, f"step {number}")
    ctx.sleep("pause", 0.3)
    answer = ctx.child("child", echo.prepare("child", number))
    ctx.transaction("last", lambda: enter(ctx, answer))

def enter(ctx: Context, number: int) -> None:
    ctx.connection.execute(ledger.insert().values(number=number, writer="workflow"))

@jobs.job(name="callback", **options)
def callback(ended: BatchEnded, number: int) -> None:
    assert ended.succeeded == 2
    note(f"callback {number}")

def sell(connection: sa.Connection, number: int) -> None:
    connection.execute(sale.insert().values(number=number))
    connection.execute(mail.insert().values(id=number))
    with app.bind(connection):
        for job in retried, book, workflow:
            job.enqueue(number)
        locked.enqueue(number, number % 2)
        for _ in range(2):
            echo.using(key=f"sale:{number}").enqueue("keyed", number)
        with app.batch(then=callback.prepare(number=number)) as batch:
            for what in "left", "right":
                echo.using(batch=batch).enqueue(what, number)

def sell_until_stopped(url: str, first: int) -> None:
    engine = sa.create_engine(url, connect_args={"timeout": 60} if url.startswith("sqlite") else {})
    metadata.create_all(engine)
    backlog = sa.text("SELECT (SELECT count(*) FROM sale) - (SELECT count(*) FROM ledger WHERE writer = 'job')")
    numbers = itertools.count(first)
    while not Path("stop").exists():
        time.sleep(0.05)
        with engine.connect() as connection:
            if connection.scalar(backlog) > 5:  # the load adapts to the machine
                continue
        with engine.connect() as connection:
            try:
                sell(connection, number := next(numbers))
            except DatabaseBusy, TransactionConflict:  # the page names these two
                note("refused")
                continue
            if number % 5:
                connection.commit()
                note("committed")
            else:
                connection.rollback()
                note("rolled back")
"""
SUBSCRIPTION = """
@app.subscribe(QueueTable(mail, id="id", lease="lease", claim=Lease(12)), timeout=10)
def send(row: dict[str, Any]) -> None:
    note(f"mail {row['id']}")
"""
EFFECTS = ("retried", "locked", "keyed", "step", "child", "left", "right", "callback", "mail")
JOBS_PER_SALE = {"retried": 1, "book": 1, "locked": 1, "echo": 4, "workflow": 1, "callback": 1}


def start_enqueuer(kit: KillKit, first: int, source: Path | None = None) -> Worker:
    url = kit.database.sync_url.render_as_string(hide_password=False)
    code = f"import {kit.name}; {kit.name}.sell_until_stopped({url!r}, {first})"
    kit.workers.append(Worker([sys.executable, "-c", code], kit.folder, kit.url, len(kit.workers), source=source))
    return kit.workers[-1]


def count_work(effects: Iterable[Effect]) -> Counter[str]:
    return Counter(each.what for each in effects if each.what.split()[0] in EFFECTS)


def repeats(effects: Iterable[Effect]) -> list[str]:
    return [what for what, count in count_work(effects).items() if count > 1]


def wait_for_work(kit: KillKit, *processes: Worker) -> None:
    """Wait until each of these processes has ten more effects."""
    start = len(kit.effects())

    def have_worked() -> bool:
        assert all(each.running for each in processes), kit.story()
        counts = Counter(each.pid for each in kit.effects()[start:] if each.what != "refused")
        return all(counts[each.pid] >= 10 for each in processes)

    wait_until(have_worked, PATIENCE, kit.story)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.sql("postgresql", "mariadb", "mysql")
@released.every_version
def test_an_upgrade_under_load_loses_and_repeats_nothing(
    kill_kit: Callable[..., KillKit], engine: sa.Engine, tmp_path: Path, version: str
) -> None:  # contract: S1
    kit = kill_kit(PROGRAM, after=SUBSCRIPTION, beside=True, job={"workers": 4, "poll_ms": 50})
    old = released.source(version, tmp_path)
    target = f"{kit.name}:app"
    table = Table(engine)

    def select(sql: str) -> list[int]:
        with engine.connect() as connection:
            return sorted(connection.scalars(sa.text(sql)))

    assert kit.run("migrate", target, source=old).wait(PATIENCE) == 0
    old_enqueuer = start_enqueuer(kit, 1, old)
    kit.wait_for("committed", timeout=PATIENCE)
    crashing, stopping = (kit.run("run", target, source=old) for _ in range(2))
    wait_for_work(kit, old_enqueuer, crashing, stopping)
    assert all(f"source: {old}" in each.stderr for each in (old_enqueuer, crashing, stopping))

    migration = kit.fork("migrate", target)
    assert migration.wait(PATIENCE) == 0
    assert ("created migration" in migration.stderr) == (version == "0.1.0")
    new_worker = kit.start()
    new_enqueuer = start_enqueuer(kit, 1_000_001)
    wait_for_work(kit, old_enqueuer, crashing, stopping, new_enqueuer, new_worker)
    assert repeats(kit.effects()) == []

    # This worker gets SIGKILL while one job holds a lock, and another has written an uncommitted row.
    (tmp_path / f"crash-{crashing.pid}").touch()
    assert crashing.wait(PATIENCE) == -9
    replacement = kit.start()
    wait_for_work(kit, stopping, replacement)
    stopping.term()
    assert stopping.wait(PATIENCE) == 0
    wait_for_work(kit, old_enqueuer, new_enqueuer)
    (tmp_path / "stop").touch()
    assert [each.wait(PATIENCE) for each in (old_enqueuer, new_enqueuer)] == [0, 0]

    sales = select("SELECT number FROM sale")
    expected = Counter({(job, "succeeded"): count * len(sales) for job, count in JOBS_PER_SALE.items()})
    ended = "SELECT id FROM rowlock_job WHERE state NOT IN ('pending', 'running')"
    wait_until(lambda: len(select(ended)) >= expected.total(), PATIENCE, lambda: str(table.rows()))
    wait_until(lambda: not select("SELECT id FROM mail"), PATIENCE, kit.story)
    for worker in new_worker, replacement:
        worker.term()
        assert worker.wait(PATIENCE) == 0

    assert len(sales) == len(kit.effects("committed"))
    assert kit.effects("rolled back")
    assert Counter((row.job, row.state) for row in table.rows()) == expected
    for writer in "job", "workflow":
        assert select(f"SELECT number FROM ledger WHERE writer = '{writer}'") == sales
    assert set(count_work(kit.effects())) == {f"{what} {number}" for what in EFFECTS for number in sales}
    assert repeats(each for each in kit.effects() if each.pid != crashing.pid) == []
    assert [each.stderr for each in kit.workers if "Traceback" in each.stderr or " ERROR " in each.stderr] == []
    print(f"{expected.total()} jobs of {len(sales)} sales, and {len(kit.effects('refused'))} refused sales")
