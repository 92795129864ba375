"""Store the job versions that a worker can run, so that its claims can name all of them by one id."""

from datetime import datetime, timedelta

from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.store import schema
from rowlock.store.driver.round_trip import Throttling
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.sql_text import as_str
from rowlock.store.types.versions import VersionSet

CHECK_EVERY_S = 10.0
"""How often to check that the set is still stored. A failover or restore can lose it, which stops all claims."""
REFRESH_AFTER = timedelta(days=1)
"""The age at which a worker rewrites its stored version set, so that retention doesn't delete the set."""


def is_check_due(db: SqlContext, checked_at: datetime | None, host_now: datetime) -> bool:
    """Return whether a claim has to repeat one of its checks. On a slow server, they are further apart."""
    period_s = db.round_trip.throttled_interval(Throttling.CHECK, CHECK_EVERY_S)
    return checked_at is None or abs(host_now - checked_at).total_seconds() >= period_s


def ensure_stored(conn: Connection, db: SqlContext, versions: VersionSet) -> None:
    """Store the worker's job versions if they are missing, stale or damaged. This looks only when a check is due."""
    host_now = db.clock.host_now()
    if not is_check_due(db, db.claim_cache.version_sets.get(versions.id), host_now):
        return
    c = schema.version_set.c
    # The host's clock is exact enough for an age in days.
    fresh = (c.set_id == versions.id, c.stored_at > host_now - REFRESH_AFTER)
    stored = {
        (as_str(job), fingerprint): lease_ms
        for job, fingerprint, lease_ms in conn.execute(select(c.job, c.fingerprint, c.lease_ms).where(*fresh))
    }
    for job, fingerprint in stored.keys() - versions.lease_ms.keys():  # a claim would take jobs that can't run here
        damaged = (c.set_id == versions.id, c.job == job, c.fingerprint == fingerprint)
        conn.execute(schema.version_set.delete().where(*damaged))
    if stored != versions.lease_ms:
        _store(conn, db, versions)
        if db.in_transaction(conn):  # the write may still be rolled back, so check again next time
            return
    db.claim_cache.confirm_version_set(versions.id, host_now)


def _store(conn: Connection, db: SqlContext, versions: VersionSet) -> None:
    """Upsert the job versions in autocommit, so that a stalled worker can't keep these shared rows locked."""
    stored_at = db.dialect.to_db(max(database_now(conn, db), db.clock.host_now()))
    insert = "INSERT INTO rowlock_version_set (set_id, job, fingerprint, lease_ms, stored_at)"
    refresh = db.dialect.or_update("set_id, job, fingerprint", "lease_ms", "stored_at")
    ordered = sorted(versions.lease_ms.items())  # a consistent order prevents deadlocks
    for part in batched(ordered, db.dialect.max_batch):
        rows = list[str]()
        params = {"set_id": versions.id, "stored_at": stored_at}
        for n, ((job, fingerprint), lease_ms) in enumerate(part):
            rows.append(f"(:set_id, :job{n}, :fingerprint{n}, {lease_ms}, :stored_at)")
            params |= {f"job{n}": job, f"fingerprint{n}": fingerprint}
        conn.execute(text(f"{insert} VALUES {', '.join(rows)} {refresh}"), params)
