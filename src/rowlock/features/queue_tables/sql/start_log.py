"""A log of row starts, for detecting rows that crash their worker.

A row lock leaves no trace when its process dies, so each start is committed here before the handler runs. An entry that
is still there at the next claim means that the attempt was interrupted.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from sqlalchemy import text
from sqlalchemy.engine import Connection, CursorResult

from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.model.attempts.settlement import Settlement, State
from rowlock.model.attempts.suspects import Suspicion, suspicion_after
from rowlock.store.dialects.base import digest
from rowlock.store.sql_context import SqlContext

MAX_TEXT_CHARS = 255
"""The max length of `source` and `row_id`. An entry is identified by `place`, a hash of their full values."""


def record_starts(conn: Connection, db: SqlContext, source: str, ids: Sequence[Any]) -> None:
    """Log a start for these records."""
    places = {id_: _place(source, id_) for id_ in ids}
    rows = [
        {"place": place, "source": source[:MAX_TEXT_CHARS], "row_id": str(id_)[:MAX_TEXT_CHARS]}
        for id_, place in sorted(places.items(), key=lambda each: each[1])
    ]
    now = db.dialect.now(db)
    values = ", ".join(f"(:place{n}, :source{n}, :row_id{n}, 1, {now})" for n in range(len(rows)))
    params = {f"{name}{n}": value for n, row in enumerate(rows) for name, value in row.items()}
    insert = f"INSERT INTO rowlock_row_start (place, source, row_id, starts, started_at) VALUES {values}"
    conn.execute(text(f"{insert} {table_dialect(db).increment_starts_clause(now)}"), params | db.now_params())


def write_note(conn: Connection, db: SqlContext, source: str, id_: str, note: str) -> None:
    """Write an entry that counts no start, and has `note` behind its source. `clear_starts` deletes it."""
    insert = f"""
INSERT INTO rowlock_row_start (place, source, row_id, starts, started_at)
VALUES (:place, :source, :row_id, 0, {db.dialect.now(db)}) {db.dialect.or_update("place", "source", "started_at")}"""
    entry = {"place": _place(source, id_), "source": source + note, "row_id": id_[:MAX_TEXT_CHARS]}
    conn.execute(text(insert), entry | db.now_params())


def clear_starts(conn: Connection, source: str, ids: Collection[Any]) -> None:
    """Delete the entries of finished records, in the transaction that settles them."""
    if ids:
        _execute_for_ids(conn, "DELETE FROM rowlock_row_start WHERE place IN ({places})", source, ids)


def undo_starts(conn: Connection, source: str, ids: Collection[Any]) -> None:
    """Decrement each record's start count, because this attempt didn't crash."""
    delete_single_starts = "DELETE FROM rowlock_row_start WHERE place IN ({places}) AND starts <= 1"
    if ids and _execute_for_ids(conn, delete_single_starts, source, ids).rowcount < len(ids):
        _execute_for_ids(
            conn, "UPDATE rowlock_row_start SET starts = starts - 1 WHERE place IN ({places})", source, ids
        )


def counts(conn: Connection, _db: SqlContext, source: str, ids: Collection[Any]) -> dict[Any, int]:
    """Return the count of each record that has an entry."""
    if not ids:
        return {}
    places = {_place(source, id_): id_ for id_ in ids}
    rows = _execute_for_ids(conn, "SELECT place, starts FROM rowlock_row_start WHERE place IN ({places})", source, ids)
    return {places[row.place]: row.starts for row in rows}


def suspicions(
    conn: Connection, db: SqlContext, source: str, attempts: Mapping[Any, int], max_attempts: int | None
) -> dict[Any, Suspicion]:
    """Return the `Suspicion` of each record, given the number of its next attempt. Only for advisory locks."""
    if max_attempts is None:
        return dict.fromkeys(attempts, Suspicion.NONE)
    ended = counts(conn, db, source, [id_ for id_, attempt in attempts.items() if attempt > 1])
    return {
        id_: suspicion_after(max(0, attempt - 1 - ended.get(id_, 0)), last_attempt=attempt >= max_attempts)
        for id_, attempt in attempts.items()
    }


def note_ends(conn: Connection, db: SqlContext, source: str, settlements: Sequence[Settlement]) -> None:
    """Log finished attempts of records that will be retried, and delete the entries of the others."""
    clear_starts(conn, source, [each.id for each in settlements if each.state is not State.PENDING])
    if ended := [each.id for each in settlements if each.state is State.PENDING and not each.refund]:
        record_starts(conn, db, source, ended)


def _execute_for_ids(conn: Connection, statement: str, source: str, ids: Collection[Any]) -> CursorResult[Any]:
    values = {f"place{n}": place for n, place in enumerate(sorted(_place(source, id_) for id_ in ids))}
    return conn.execute(text(statement.format(places=", ".join(f":{name}" for name in values))), values)


def _place(source: str, id_: Any) -> str:
    return digest(source, str(id_)).hex()
