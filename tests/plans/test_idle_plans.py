"""An idle worker reads few rows, also if the statistics date from an empty queue with a long history (S5)."""

from collections.abc import Callable
from typing import Any

import pytest

from rowlock import App
from rowlock.store.connections.database import Database as Store
from rowlock.store.jobs import expiry
from rowlock.store.probes import seconds_until_work
from rowlock.store.types.claims import ClaimTicket
from rowlock.worker.process.serve import workers
from support.databases import Database
from support.live import Live
from support.plans import measure

pytestmark = [pytest.mark.rest, pytest.mark.databases("postgresql", reason="S5: the others are told their indexes")]
HISTORY = """
INSERT INTO rowlock_job (job, fingerprint, payload, state, attempt, max_attempts, timeout_ms, finished_at)
SELECT 'remind', 'old', '{}', 'succeeded', 1, 3, 30000, now() FROM generate_series(1, %s)"""


@pytest.mark.new_database
@pytest.mark.parametrize(
    ("history", "options"),
    [(250_000, {}), (30_000, {"expires": "2d"}), (30_000, {"lock": "one"})],
    ids=["plain", "expiring", "locked"],
)
async def test_no_poll_reads_the_scheduled_jobs(  # contract: S5
    app_factory: Callable[..., App],
    database: Database,
    monkeypatch: pytest.MonkeyPatch,
    history: int,
    options: dict[str, Any],
) -> None:
    live, calls = Live(app_factory, database), dict[str, Any]()

    @live.jobs.job(name="remind", max_attempts=3, timeout=30, **options)
    async def remind(n: int) -> None: ...

    def recording(run: Any) -> Any:
        def record(db: Store, function: Any, *args: Any, **kwargs: Any) -> Any:
            calls[repr(function)] = lambda conn: function(conn, db, *args, **kwargs)
            return run(db, function, *args, **kwargs)

        return record

    with live.store.engine().connect() as conn:
        for statement in (
            "ALTER TABLE rowlock_job SET (autovacuum_enabled = off)",
            HISTORY % history,
            "VACUUM ANALYZE rowlock_job",
        ):
            conn.exec_driver_sql(statement)
    remind.using(delay="1d").enqueue_many(list(range(history // 12)))
    for name in "aread", "arun", "arun_if_due":
        monkeypatch.setattr(Store, name, recording(getattr(Store, name)))
    async with live.worker():
        [worker] = workers(live.app)[0].database_workers
        services = [*worker.maintenance, *worker.fetchers]
        for service in services:
            await service.until_caught_up()
        await worker.has_due_work()
    jobs = worker.fetchers[0]._jobs
    calls["search"] = lambda conn: jobs.find_claimed(conn, live.store, [ClaimTicket()])
    calls["versions"] = live.store.dialect.pending_versions
    for probe in filter(None, (service.hibernation_probe() for service in services)):
        calls[str(probe.queries)] = lambda conn, probe=probe: seconds_until_work(conn, live.store, [probe])
    with live.store.engine().connect() as conn:
        reads = {name: measure(conn, lambda call=call: call(conn)) for name, call in calls.items()}
    assert reads.pop(repr(expiry.cancel_expired)).rows <= expiry.PAGE  # it returns a page
    assert not [(name, read.rows, read.plans) for name, read in reads.items() if read.rows > 100]
