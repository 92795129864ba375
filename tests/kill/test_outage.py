"""Workers recover from database outages (K2)."""

import time

import psutil
import pytest
import sqlalchemy as sa
from sqlalchemy.engine import make_url

from support.databases import Database
from support.kill import Worker
from support.own import OwnServer
from support.proxy import Proxy
from support.story import Table, complaints, logged, wait_logged
from support.waiting import wait_until

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no server")
JOBS = """
@jobs.job(name="held", max_attempts=3, timeout=60, lease=60)
async def held(ctx: Context) -> None:
    note("start", ctx)
    await ahold(f"held {ctx.id}", ctx)
    note("end", ctx)

@jobs.job(name="short", max_attempts=5, timeout=60, lease=1)
async def short(ctx: Context) -> None:
    note("start", ctx)
    try:
        await ahold(f"short {ctx.id}", ctx)
    except asyncio.CancelledError:
        note(f"told {ctx.stop_reason}", ctx)
        raise

@jobs.job(name="quick", max_attempts=1, timeout=30)
def quick(ctx: Context) -> None:
    note("start", ctx)
"""


@pytest.fixture
def own_table(own_database: Database):
    engine = sa.create_engine(own_database.sync_url, poolclass=sa.NullPool)
    yield Table(engine)
    engine.dispose()


# contract: K2, L3, L1
@SERVERS
def test_a_server_that_stops_or_dies_and_comes_back(
    kill_kit, own_server: OwnServer, own_database: Database, own_table: Table
) -> None:
    kit = kill_kit(JOBS, own_database, job={"poll_ms": 50})
    worker = kit.start()
    for number, end in enumerate((own_server.stop, own_server.kill), start=1):
        held = kit.module.held.enqueue().id
        short = kit.module.short.enqueue().id
        kit.wait_for(f"held {held}")
        kit.wait_for(f"short {short}")
        kit.module.app.close()
        end()
        down = time.time()
        # The short lease expires by the worker's own clock. The other job finishes, and its settlement has to wait.
        wait_until(lambda s=short: kit.effects("told lost", s), what=kit.story)
        kit.release(f"held {held}")
        wait_until(lambda h=held: kit.effects("end", h), what=kit.story)
        wait_until(lambda n=number: len(logged([worker], "WARNING", "'default' is failing")) == n, what=kit.story)
        time.sleep(max(0, 1.3 - (time.time() - down)))

        own_server.start()
        up = time.time()
        quick = {one.id for one in kit.module.quick.enqueue_many([None] * 10)}
        kit.release(f"short {short}")
        own_table.wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
        assert max(one.at for one in kit.effects("start") if one.record in quick) - up < 5 + 2  # the longest pause
        rows = {row.id: row for row in own_table.rows()}
        assert (rows[held].attempt, len(kit.effects("start", held))) == (1, 1)
        assert (rows[short].attempt, len(kit.effects("start", short))) == (2, 2)
        assert all(len(kit.effects("start", id_)) == 1 for id_ in quick)
        # The worker logs one line when the outage begins and one when it ends, however many loops noticed it.
        wait_until(lambda n=number: len(logged([worker], "WARNING", "works again")) == n, what=kit.story)
        assert len(logged([worker], "WARNING", "'default' is failing")) == number
    assert not complaints([worker])
    worker.term()
    assert worker.wait() == 0


# contract: K2
@SERVERS
@pytest.mark.slow
def test_a_worker_survives_an_unresponsive_server(
    kill_kit, own_server: OwnServer, own_database: Database, own_table: Table
) -> None:
    kit = kill_kit(JOBS, own_database, job={"poll_ms": 50})
    held = kit.module.held.enqueue().id
    short = kit.module.short.enqueue().id
    worker = kit.start()
    kit.wait_for(f"held {held}")
    kit.wait_for(f"short {short}")
    own_server.pause()
    kit.wait_for("told lost", timeout=10)
    kit.release(f"held {held}")
    kit.release(f"short {short}")
    kit.wait_for("end")
    before = _cpu_s(worker.pid)
    time.sleep(20)
    assert _cpu_s(worker.pid) - before < 2  # a tenth of a core
    own_server.resume()
    quick = {one.id for one in kit.module.quick.enqueue_many([None] * 10)}
    own_table.wait(lambda rows: all(row.state == "succeeded" for row in rows), 90, kit.story)
    rows = {row.id: row for row in own_table.rows()}
    assert (rows[held].attempt, len(kit.effects("start", held))) == (1, 1)
    assert rows[short].attempt == len(kit.effects("start", short)) == 2
    assert all(len(kit.effects("start", id_)) == 1 for id_ in quick)
    assert len(logged([worker], "WARNING", "'default' is failing")) == 1
    wait_logged(worker, "WARNING", "works again", 30)
    assert not complaints([worker])


def _cpu_s(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


# contract: K2, C8
@SERVERS
@pytest.mark.parametrize("idle_s", [0, pytest.param(6, marks=pytest.mark.slow)])
def test_all_connections_are_ended_by_the_server(
    kill_kit, database: Database, engine: sa.Engine, dialect: str, idle_s: float
) -> None:
    kit = kill_kit(JOBS, job={"poll_ms": 50})
    held = kit.module.held.enqueue().id
    table, worker = Table(engine), kit.start().ready()
    kit.wait_for(f"held {held}")
    time.sleep(idle_s)
    for _ in range(3):
        engine.dispose()
        kit.module.app.close()
        _end_sessions(database, dialect)
        kit.module.quick.enqueue_many([None] * 10)
        table.wait(lambda rows: not [row for row in rows if row.state == "pending"], story=kit.story)
    kit.release(f"held {held}")
    table.wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    assert {row.attempt for row in table.rows()} == {1}  # losing a connection costs no attempt
    assert len(kit.effects("start")) == 31
    assert (
        len(logged([worker], "WARNING", "'default' is failing")) <= 6
    )  # the worker's own connections, and the renewal's
    assert not complaints([worker])


def _end_sessions(database: Database, dialect: str) -> None:
    name = database.parsed.database
    if dialect == "postgresql":
        sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :name"
        assert database.server.run(sql, name=name)
        return
    found = database.server.run("SELECT id FROM information_schema.processlist WHERE db = :name", name=name)
    assert found
    for row in found:
        try:
            database.server.run(f"KILL {row.id}")
        except sa.exc.OperationalError:  # the session has already ended
            continue


# contract: M5, K2, Z1
@SERVERS
def test_a_database_that_is_not_there_at_the_start(kill_kit, database: Database) -> None:
    kit = kill_kit(JOBS, job={"poll_ms": 50})
    kit.module.quick.enqueue()
    with Proxy(database.parsed) as proxy:
        proxy.mode("refuse")
        begun = time.time()
        waiting = kit.start(url=proxy.url)
        _refused(kit.start("--no-wait", url=_with_password(proxy)))
        assert time.time() - begun < 5
        wait_logged(waiting, "WARNING", "until the database is available")
        assert waiting.running
        proxy.mode("pass")
        up = time.time()
        waiting.ready()
        kit.wait_for("start")
        assert time.time() - up < 5 + 2
        assert len(logged([waiting], "WARNING")) == 1
        waiting.term()
        assert waiting.wait() == 0
        assert not complaints(kit.workers)


# contract: M5, K2, Z1
@SERVERS
@pytest.mark.slow
def test_a_database_that_does_not_answer_at_the_start(kill_kit, database: Database) -> None:
    kit = kill_kit(JOBS, job={"poll_ms": 50})
    kit.module.quick.enqueue()
    with Proxy(database.parsed) as silent:
        silent.mode("blackhole")
        begun = time.time()
        waiting = kit.start(url=silent.url)
        _refused(kit.start("--no-wait", url=_with_password(silent)))
        assert time.time() - begun < 5 + 3  # 3 s are a margin for starting on a busy machine
        silent.mode("pass")
        kit.wait_for("start", timeout=60)
        assert len(logged([waiting], "WARNING")) <= 1
        assert not complaints(kit.workers)


def _with_password(proxy: Proxy) -> str:
    return make_url(proxy.url).set(password="hunter2").render_as_string(hide_password=False)


def _refused(worker: Worker) -> None:
    assert worker.wait() == 1
    assert "Database 'default'" in worker.stderr
    assert "hunter2" not in worker.stderr
    assert len(worker.stderr.strip().splitlines()) == 1  # a sentence, no traceback


# contract: M5, Z1
@SERVERS
def test_a_refused_login_is_reported_at_once_and_not_waited_for(
    kill_kit, own_server: OwnServer, own_database: Database, dialect: str
) -> None:
    """Nobody's waiting makes a wrong password right."""
    kit = kill_kit(JOBS, own_database, job={"poll_ms": 50})
    wrong = make_url(own_database.url).set(
        username="root" if dialect in {"mariadb", "mysql"} else "nobody", password="hunter2"
    )
    worker = kit.start(url=wrong.render_as_string(hide_password=False))
    _refused(worker)
    assert "password" in worker.stderr


# contract: K2
@SERVERS
def test_a_database_that_is_read_only_for_a_while(
    kill_kit, own_server: OwnServer, own_database: Database, own_table: Table, dialect: str
) -> None:
    kit = kill_kit(JOBS, own_database, job={"poll_ms": 50})
    held = kit.module.held.enqueue().id
    url = own_database.url
    if dialect in {"mariadb", "mysql"}:  # use another user, since root can write to a read-only server
        own_table.write("CREATE USER IF NOT EXISTS app@'127.0.0.1' IDENTIFIED BY 'app'")
        own_table.write(f"GRANT ALL ON {own_database.parsed.database}.* TO app@'127.0.0.1'")
        url = make_url(url).set(username="app", password="app").render_as_string(hide_password=False)
    worker = kit.start(url=url)
    kit.wait_for(f"held {held}")
    kit.module.quick.enqueue_many([None] * 10)
    _read_only(own_database, own_table, dialect, True)
    kit.release(f"held {held}")
    kit.wait_for("end")
    wait_logged(worker, "WARNING", "'default' is failing")
    claimed = sum(row.attempt for row in own_table.rows())  # their handlers may not have started yet
    time.sleep(0.8)
    assert len(kit.effects("start")) <= claimed
    _read_only(own_database, own_table, dialect, False)
    own_table.wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    assert {row.attempt for row in own_table.rows()} == {1}
    assert len(kit.effects("start")) == 11
    wait_logged(worker, "WARNING", "works again")
    assert len(logged([worker], "WARNING", "'default' is failing")) == 1
    assert not complaints([worker])


# contract: K2
@pytest.mark.databases("mysql", reason="K2: only MySQL has read-only schemas")
def test_a_read_only_schema_spends_no_attempt(kill_kit, database: Database, engine: sa.Engine) -> None:
    source = """
    @jobs.job(name="write", max_attempts=1, count_interruptions=False, timeout=60, transactional=True)
    def write(ctx: Context) -> None:
        hold("begun", ctx)
        ctx.connection.exec_driver_sql("DELETE FROM rowlock_result")
    """
    kit, table = kill_kit(source), Table(engine)
    kit.module.write.enqueue()
    worker = kit.start()
    kit.wait_for("begun")
    table.write(f"ALTER DATABASE {database.parsed.database} READ ONLY = 1")
    try:
        kit.release("begun")
        wait_logged(worker, "WARNING", "'default' is failing")
    finally:
        table.write(f"ALTER DATABASE {database.parsed.database} READ ONLY = 0")
    table.wait(lambda rows: rows[0].finished_at, story=kit.story)
    assert table.ends() == {"write": ("succeeded", 1, None)}


def _read_only(database: Database, table: Table, dialect: str, on: bool) -> None:
    """Switch read-only mode. On PostgreSQL, sessions opened meanwhile stay read-only, as on a demoted server."""
    if dialect in {"mariadb", "mysql"}:
        table.write(f"SET GLOBAL read_only = {int(on)}")
        return
    name = database.parsed.database
    server = database.server
    server.run(f"ALTER DATABASE {name} SET default_transaction_read_only = {'on' if on else 'off'}")
    if on:
        server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :name", name=name)
