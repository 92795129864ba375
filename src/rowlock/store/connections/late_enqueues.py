"""Report "commit, then enqueue": a session commits, creates a job, and is closed, which discards the job.

A request that is refused on purpose closes its session without a commit, too, and the session can't see why. So only
this order is reported: a commit, the job and the close, with no flush, commit or rollback after the job, and no flush
before it. A cancel, a signal and every other write follow the same rule.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, SessionTransaction

from rowlock.model.log import log
from rowlock.store.driver.connection_events import listen
from rowlock.store.sql_context import SqlContext

LOGGED = 10
"""How many losses of each job are logged. After that, only the 100th, the 1,000th and so on are."""
STILL_OPEN = (
    "%s isn't committed at the end of the test. It was written after its session's last commit, so closing the session "
    "would lose it. Move the call before the commit. If the test means to discard it, call rollback() in the test."
)


@dataclass
class _SinceCommit:
    """What Rowlock has written in a session since its last commit."""

    identity_map: object
    """Closing a session replaces this. The next request may then reuse the session."""
    writes: dict[str, SqlContext] = field(default_factory=dict[str, SqlContext])
    is_undone: bool = False
    """Whether the connection has rolled back. It doesn't if the session has joined somebody else's transaction."""


_of_session: weakref.WeakKeyDictionary[Session, _SinceCommit] = weakref.WeakKeyDictionary()
_of_connection: weakref.WeakKeyDictionary[Connection, _SinceCommit] = weakref.WeakKeyDictionary()


def follows_commit(conn: Connection) -> bool:
    """Return whether the connection belongs to a session that has committed before, and hasn't been closed since."""
    return conn in _of_connection


def expect_commit(conn: Connection, db: SqlContext, names: Iterable[str], kind: str = "Job {!r}") -> None:
    """Note writes on a caller's connection, so that their loss can be reported. `kind` formats each name."""
    if (since := _of_connection.get(conn)) is not None and not db.dialect.enqueue.is_autocommit(conn):
        since.writes.update(dict.fromkeys(map(kind.format, names), db.main or db))
        listen(conn, "commit", _on_connection_commit)
        listen(conn, "rollback", _on_connection_rollback)


def uncommitted() -> list[tuple[str, SqlContext]]:
    """Return the writes that would be reported if all sessions were closed now, each with its database."""
    found: list[tuple[str, SqlContext]] = []
    for reference in _of_session.keyrefs():  # a copy, because other threads may commit
        if (session := reference()) is not None and (since := _of_session.get(session)) and since.writes:
            with suppress(UnboundExecutionError):  # a session on a connection may have joined its transaction
                found += since.writes.items() if isinstance(session.get_bind(), Engine) else ()
    return found


def message(what: str) -> str:
    """Return what the log and the test kit say about a discarded write."""
    return (
        f"{what} was lost. It was written after its session's last commit, so closing the session rolls it back. "
        "Move the call before the commit, or commit again. To discard it on purpose, call rollback()."
    )


def _on_connection_commit(conn: Connection) -> None:
    if (since := _of_connection.get(conn)) is not None:
        since.writes.clear()


def _on_connection_rollback(conn: Connection) -> None:
    if (since := _of_connection.get(conn)) is not None:
        since.is_undone = True


@event.listens_for(Session, "after_commit")
def _on_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        _of_session[session] = _SinceCommit(session.identity_map)


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, _transaction: SessionTransaction, conn: Connection) -> None:
    if (since := _of_session.get(session)) is not None and since.identity_map is session.identity_map:
        _of_connection[conn] = since
    else:
        _of_connection.pop(conn, None)


@event.listens_for(Session, "after_flush")
def _on_flush(session: Session, _context: object) -> None:
    _of_session.pop(session, None)


@event.listens_for(Session, "after_rollback")
def _on_rollback(session: Session) -> None:
    if (since := _of_session.get(session)) is not None:
        since.writes.clear()


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is not None or (since := _of_session.get(session)) is None:
        return
    lost, since.writes, since.is_undone = since.writes if since.is_undone else {}, {}, False
    for name, db in lost.items():
        db.discarded[name] += 1
        if (count := db.discarded[name]) <= LOGGED or str(count).rstrip("0") == "1":
            log.error("%s Such losses in this process so far: %d.", message(name), count)
