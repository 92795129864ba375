"""Find out whether another transaction is enqueueing a key, without letting an INSERT wait for it.

A lock timeout inside the INSERT would abort the caller's transaction. So a transaction announces its keys with advisory
locks. All databases of a server share one lock table of a few thousand entries, so only its first keys get a lock each.
After those it holds a shared *bulk lock*. An enqueue that finds another transaction's bulk lock tries its INSERT first,
in a savepoint that it always rolls back.

A key without a lock can still be taken between that check and the INSERT. So the INSERT then runs in a savepoint with a
lock timeout. A transaction gets only a few of these, because many subtransactions slow down the whole server.
"""

import random
import struct
import time
from collections.abc import Callable, Sequence

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import DatabaseBusy
from rowlock.store.dialects.base import digest, fetch
from rowlock.store.dialects.postgresql.queries import ON_KEY_CONFLICT
from rowlock.store.error_details import error_number
from rowlock.store.sql_text import cached_text

MAX_KEY_LOCKS = 32
"""Max keys that one transaction locks. By default, the server plans for 64 locks of all kinds per transaction."""
BULK_LOCKS = 16
"""The number of bulk locks. A job's name picks one, so that a large transaction rarely affects other jobs."""
TRIAL_MS = 100
"""The lock timeout of a waiting enqueue's trial INSERT. It is too short for the server to look for deadlocks."""
MAX_SAVEPOINTS = 32
"""Max savepoints that one transaction keeps for its INSERTs. The server caches 64 subtransactions per session."""
NEEDS_SAVEPOINT = "rowlock_needs_savepoint"
"""The entry in a connection's `info` that says whether the keys that it last reserved need `insert_within`."""

_LOCK_TIMEOUT = "55P03"
_SERIALIZATION_FAILURE = "40001"
_NO_TRANSACTION = "25P01"
_OUT_OF_MEMORY = "53200"
_UNDO = ("ROLLBACK TO SAVEPOINT rowlock_trial", "RELEASE SAVEPOINT rowlock_trial")
_SAVEPOINTS = "coalesce(CAST(nullif(current_setting('rowlock.savepoints', true), '') AS integer), 0)"


def _is_free(lock: str) -> str:
    """Return the condition that no other session holds this advisory lock. It keeps no lock."""
    return f"CASE WHEN pg_try_advisory_lock({lock}) THEN pg_advisory_unlock({lock}) ELSE false END"


# The count is a transaction-local setting, because it must end and roll back exactly when the locks do.
_LOCK = f"""
WITH own AS MATERIALIZED (
  SELECT {{installation}} AS installation, cardinality(CAST(:hashes AS bigint[]))
         + coalesce(CAST(nullif(current_setting('rowlock.keys', true), '') AS integer), 0) AS keys),
busy AS MATERIALIZED (
  SELECT k.hash FROM own, unnest(CAST(:hashes AS bigint[])) AS k(hash)
   WHERE NOT CASE WHEN keys <= {MAX_KEY_LOCKS} THEN pg_try_advisory_xact_lock(k.hash # installation)
                  ELSE {_is_free("k.hash # installation")} END)
SELECT ARRAY(SELECT hash FROM busy) AS busy,
       CASE WHEN keys > {MAX_KEY_LOCKS}
            THEN pg_advisory_xact_lock_shared(CAST(:bulk AS bigint) # installation) IS NULL END AS announced,
       keys > {MAX_KEY_LOCKS} AS is_bulk, {_SAVEPOINTS} AS savepoints,
       NOT {_is_free("CAST(:bulk AS bigint) # installation")} AS meets_bulk,
       current_setting('transaction_isolation') IN ('repeatable read', 'serializable') AS reads_snapshot,
       set_config('rowlock.keys', CAST(keys - (SELECT count(*) FROM busy) AS text), true) AS counted
  FROM own"""

_SET_TIMEOUT = f"""
WITH own AS MATERIALIZED (SELECT current_setting('lock_timeout') AS timeout)
SELECT timeout, set_config('lock_timeout', :timeout, true) AS changed,
       set_config('rowlock.savepoints', CAST({_SAVEPOINTS} + 1 AS text), true) AS counted
  FROM own"""

_TRIAL = f"""
INSERT INTO rowlock_job (job, fingerprint, payload, key, max_attempts, timeout_ms)
SELECT CAST(:job AS text), '', '', k.key, 1, 1 FROM unnest(CAST(:keys AS text[])) AS k(key){ON_KEY_CONFLICT}"""


class KeyLocks:
    """The keys of one job that a transaction is about to insert.

    `installation` is SQL that identifies the tables. `forward` is SQL that must follow each change of the lock timeout.
    """

    def __init__(self, conn: Connection, job: str, keys: Sequence[str], installation: str, forward: str | None) -> None:
        self._conn = conn
        self._job = job
        self._keys = sorted(keys)
        self._forward = forward
        self._statement = cached_text(_LOCK.format(installation=installation))
        self._autocommit = bool(getattr(conn.connection.dbapi_connection, "autocommit", False))

    def reserve(self, wait_ms: int) -> None:
        """Reserve all keys, and poll for at most `wait_ms`. Raises `DatabaseBusy`.

        In autocommit mode the locks last for one statement, which is enough to detect another holder.
        """
        deadline = time.monotonic() + wait_ms / 1000
        while not self._reserve_all():
            if time.monotonic() >= deadline:
                raise DatabaseBusy(
                    f"Job {self._job!r} wasn't enqueued, because another transaction has enqueued the same key and "
                    f"did not end within {wait_ms} ms (job.lock_wait_ms). Try again, or end that transaction "
                    "sooner."
                )
            # Sleep on the server, so that the event loop isn't blocked.
            pause = cached_text("SELECT pg_sleep(CAST(:seconds AS double precision))")
            self._conn.execute(pause, {"seconds": 0.01 + random.random() * 0.03})  # noqa: S311 - jitter

    def reserve_free(self) -> set[str]:
        """Reserve the keys that can be inserted at once. Return the others."""
        busy, meets_bulk, reads_snapshot = self._lock()
        rest = [key for key in self._keys if key not in busy]
        # Under a snapshot, a job that was committed since would fail the INSERT, and with it the transaction.
        if rest and (meets_bulk or reads_snapshot) and self._try_insert(rest, 1):
            busy.update(key for key in rest if len(rest) == 1 or self._try_insert([key], 1))
        return busy

    def _reserve_all(self) -> bool:
        if len(self._keys) == 1 or self._autocommit:
            return self._are_free()
        # A failed try releases its locks, so that two batches can't hold each other up.
        self._conn.exec_driver_sql("SAVEPOINT rowlock_keys")
        try:
            free = keeps_locks = self._are_free()
        except DBAPIError as error:
            if error_number(error) != _OUT_OF_MEMORY:
                raise
            # Others have filled the lock table, so rely on the unique index.
            free = True
            keeps_locks = False
        if not keeps_locks:
            self._conn.exec_driver_sql("ROLLBACK TO SAVEPOINT rowlock_keys")
        self._conn.exec_driver_sql("RELEASE SAVEPOINT rowlock_keys")
        return free

    def _are_free(self) -> bool:
        busy, meets_bulk, _ = self._lock()
        return not busy and not (meets_bulk and self._try_insert(self._keys, TRIAL_MS) == _LOCK_TIMEOUT)

    def _lock(self) -> tuple[set[str], bool, bool]:
        """Take the locks. Return the keys that others have locked, and the columns `meets_bulk`, `reads_snapshot`."""
        keys = {_hash(self._job, key): key for key in self._keys}
        bulk = _hash(str(_hash(self._job) % BULK_LOCKS))
        [row] = fetch(self._conn, self._statement, {"hashes": sorted(keys), "bulk": bulk})
        self._conn.info[NEEDS_SAVEPOINT] = (row.is_bulk or row.meets_bulk) and row.savepoints < MAX_SAVEPOINTS
        return {keys[each] for each in row.busy}, row.meets_bulk, row.reads_snapshot

    def _try_insert(self, keys: Sequence[str], timeout_ms: int) -> int | str | None:
        """Insert these keys, and roll that back. Return the SQLSTATE if another transaction was in the way."""
        conn = self._conn
        refusal = None
        undo = _UNDO if _begin_trial(conn) else ["ROLLBACK"]
        conn.exec_driver_sql(f"SELECT set_config('lock_timeout', '{timeout_ms}', true)")
        try:
            if self._forward:
                conn.exec_driver_sql(self._forward)
            conn.execute(cached_text(_TRIAL), {"job": self._job, "keys": list(keys)})
        except DBAPIError as error:
            if (refusal := error_number(error)) not in (_LOCK_TIMEOUT, _SERIALIZATION_FAILURE):
                raise
        finally:
            for statement in () if conn.invalidated else undo:
                conn.exec_driver_sql(statement)
        return refusal


def insert_within(conn: Connection, timeout_ms: int, insert: Callable[[], None], forward: str | None) -> bool:
    """Call `insert` in a savepoint with a lock timeout. Return False if it timed out, and was rolled back."""
    is_savepoint = _begin_trial(conn)
    end: Sequence[str] = () if is_savepoint else ["ROLLBACK"]  # other errors abort the caller's transaction as usual
    try:
        [own] = fetch(conn, cached_text(_SET_TIMEOUT), {"timeout": str(timeout_ms)})
        if forward:
            conn.exec_driver_sql(forward)
        insert()
        conn.execute(cached_text("SELECT set_config('lock_timeout', :timeout, true)"), {"timeout": own.timeout})
        if forward:
            conn.exec_driver_sql(forward)
        end = ["RELEASE SAVEPOINT rowlock_trial" if is_savepoint else "COMMIT"]
    except DBAPIError as error:
        if error_number(error) != _LOCK_TIMEOUT:
            raise
        end = end or _UNDO
        return False
    finally:
        for statement in () if conn.invalidated else end:
            conn.exec_driver_sql(statement)
    return True


def _begin_trial(conn: Connection) -> bool:
    """Begin a savepoint and return True. Outside of a transaction, begin one and return False."""
    try:
        # Try this also in autocommit mode, because the caller may have sent BEGIN itself.
        conn.exec_driver_sql("SAVEPOINT rowlock_trial")
    except DBAPIError as error:
        if error_number(error) != _NO_TRANSACTION:
            raise
        conn.exec_driver_sql("BEGIN")
        return False
    return True


def _hash(*parts: str) -> int:
    return struct.unpack(">q", digest("rowlock enqueue", *parts)[:8])[0]
