"""Planted bugs that a default chaos run must find. Each breaks a promise of the docs.

`make mutants ARGS=--chaos` runs each on the first of its databases, unless you name others.
"""

from __future__ import annotations

from mutants.catalogue import BATCHES, FEATURES, STORE, Change, Mutant

EVERY = ("postgresql", "sqlite", "mariadb", "mysql")


def bug(name: str, *changes: Change, databases: tuple[str, ...] = EVERY) -> Mutant:
    return Mutant(name, databases, (), changes)


BUGS: list[Mutant] = [
    bug(
        "rescue: takes a renewed lease from a live worker",
        Change(
            f"{STORE}/jobs/rescue.py",
            'expired = f"lease_expires_at <= {db.dialect.scan_now(db)}"',
            "now, old = db.dialect.scan_now(db), db.dialect.plus_ms('claimed_at', '3050')\n"
            '    expired = f"(lease_expires_at <= {now} OR (attempt = 1 AND {old} <= {now}))"',
        ),
    ),
    bug(
        "settle: reports a tenth of the successes without writing them",
        Change(
            f"{STORE}/jobs/settle.py",
            "    done = _write(conn, db, written, wait=wait)\n",
            "    dropped = {s.id for s in written if s.state is State.SUCCEEDED and hash(s.token) % 10 == 0}\n"
            "    done = dropped | _write(conn, db, [s for s in written if s.id not in dropped], wait=wait)\n",
        ),
    ),
    bug("enqueue: ignores the delay", Change(f"{STORE}/jobs/insert.py", "delay_ms=each.delay_ms,", "delay_ms=0,")),
    bug(
        "enqueue: every key has a window of an hour",
        Change(f"{STORE}/jobs/insert.py", "bool(job.dedupe_ms and self._keyed)", "bool(self._keyed)"),
        Change(f"{STORE}/jobs/insert.py", "self._job.dedupe_ms)", "self._job.dedupe_ms or 3_600_000)"),
    ),
    bug(
        "batch: the callback doesn't wait for running members",
        Change(BATCHES, "NOT_ENDED = (State.PENDING, State.RUNNING, ", "NOT_ENDED = (State.PENDING, "),
    ),
    bug(
        "batch: the callback commits apart from the batch's end",
        Change(
            BATCHES,
            "else enqueue(conn, db, ended)\n",
            "else enqueue(conn, db, ended)\n"
            "    if db.in_transaction(conn) and ended.succeeded:\n"
            '        conn.exec_driver_sql("COMMIT")\n'
            "        conn.exec_driver_sql(db.dialect.begin)\n",
        ),
    ),
    bug(
        "transactional: the handler commits after its lease is lost",
        Change(
            "src/rowlock/worker/attempts/transactional.py",
            "if any(result is not SettleResult.SETTLED for result in results):",
            "if SettleResult.BUSY in results:",
        ),
        databases=EVERY[:1] + EVERY[2:],  # on SQLite, nobody can take the job while its handler has the write lock
    ),
    bug(
        "debounce: the successor is dropped",
        Change(
            f"{FEATURES}/debounce/merge.py",
            "self._keep(burst, CallStatus.SUCCESSOR, active.id, None)",
            "self._discard(burst.rows)",
        ),
    ),
]
