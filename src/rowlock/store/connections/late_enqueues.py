"""Report "commit, then enqueue": a session commits, creates a job, and is closed, which discards the job.

A request that is refused on purpose closes its session without a commit, too, and the session can't see why. So only
this order is reported: a commit, the job and the close, with no flush, commit or rollback after the job, and no flush
before it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from rowlock.model.log import log
from rowlock.store.connections.driver.connection_events import listen
from rowlock.store.sql_context import SqlContext

LOGGED = 10
"""How many losses of each job are logged. After that, only the 100th, the 1,000th and so on are."""


@dataclass
class _SinceCommit:
    """The jobs that a session has created since its last commit."""

    identity_map: object
    """Closing a session replaces this. The next request may then reuse the session."""
    jobs: dict[str, SqlContext] = field(default_factory=dict[str, SqlContext])
    is_undone: bool = False
    """Whether the connection has rolled back. It doesn't if the session has joined somebody else's transaction."""


_of_session: weakref.WeakKeyDictionary[Session, _SinceCommit] = weakref.WeakKeyDictionary()
_of_connection: weakref.WeakKeyDictionary[Connection, _SinceCommit] = weakref.WeakKeyDictionary()


def follows_commit(conn: Connection) -> bool:
    """Return whether the connection belongs to a session that has committed before, and hasn't been closed since."""
    return conn in _of_connection


def expect_commit(conn: Connection, db: SqlContext, names: Iterable[str]) -> None:
    """Note that these jobs were created on a caller's connection, so that their loss can be reported."""
    if (since := _of_connection.get(conn)) is not None and not db.dialect.enqueue.is_autocommit(conn):
        since.jobs.update(dict.fromkeys(names, db.main or db))
        listen(conn, "commit", _on_connection_commit)
        listen(conn, "rollback", _on_connection_rollback)


def message(name: str) -> str:
    """Return what the log and the test kit say about a discarded job."""
    return (
        f"Job {name!r} was lost. It was enqueued after its session's last commit, and closing the session rolled it "
        "back. Enqueue before the commit, or commit again. To discard a job on purpose, call rollback()."
    )


def _on_connection_commit(conn: Connection) -> None:
    if (since := _of_connection.get(conn)) is not None:
        since.jobs.clear()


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
        since.jobs.clear()


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is not None or (since := _of_session.get(session)) is None:
        return
    lost, since.jobs, since.is_undone = since.jobs if since.is_undone else {}, {}, False
    for name, db in lost.items():
        db.discarded[name] += 1
        if (count := db.discarded[name]) <= LOGGED or str(count).rstrip("0") == "1":
            log.error("%s Jobs with this name that this process has lost so far: %d.", message(name), count)
