"""Watch the other ORM sessions that a handler uses while its transaction is open.

Changes that such a session leaves unsaved are lost, so they fail the attempt. Its writes commit by themselves and can
repeat, so they get a warning. A Core connection isn't watched: it is the way to write separately on purpose.

The listeners are on `Session` and on single connections. One on `Engine` would slow down Rowlock's own statements
(`direct.py`). They find the transaction in a context variable, so they never see another job or a web request.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, attributes, object_mapper

from rowlock.errors import TransactionMisuse
from rowlock.store.connections.database import Database
from rowlock.store.connections.driver.connection_events import listen
from rowlock.store.connections.handler_transaction import HandlerTransaction
from rowlock.store.connections.installation import leads_to
from rowlock.store.dialects.enqueue import driver_autocommits
from rowlock.worker.attempts.stray_tasks import TaskOwner, current

_WRITE = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE)\s",
    re.IGNORECASE | re.DOTALL,
)
_TEMPORARY = re.compile(r"\s*CREATE\s+TEMP", re.IGNORECASE)
_WATCH = "rowlock_watch"
"""The entry in a session's `info` for its `Watch`."""
Changes = dict[int, list[object]]
"""A session's changed objects by their `id`. Each list has the object, and then the values that have come and gone."""

_watch: ContextVar[Watch | None] = ContextVar("rowlock_side_writes", default=None)
_used: WeakKeyDictionary[TaskOwner, WeakSet[Session]] = WeakKeyDictionary()
"""The sessions of each attempt. A step can change an object that was loaded before it, and no event tells of that."""
_connections: WeakKeyDictionary[Session, WeakSet[Connection]] = WeakKeyDictionary()
_uncommitted: dict[Connection, Watch] = {}


class Watch:
    """The other sessions of one handler's transaction."""

    def __init__(self, db: Database, transaction: HandlerTransaction) -> None:
        self.transaction = transaction
        self.is_open = True
        self.has_written = False
        self.is_flushing_earlier = False
        """Whether a session is flushing only changes from before the transaction, as its next query does."""
        self.is_same = cache(partial(leads_to, db))
        self.earlier: WeakKeyDictionary[Session, Changes] = WeakKeyDictionary()
        """The watched sessions, each with the changes that it had before. Those aren't this transaction's."""
        self.shared: WeakSet[Session] = WeakSet()
        """The sessions that concurrent jobs use, too. Nobody can tell whose changes they have."""
        self.dropped: dict[int, object] = {}
        """The changed objects of sessions that were closed."""
        self.with_temporary_tables: WeakSet[Connection] = WeakSet()
        self._kept: list[Session] = []
        """Sessions that must outlive their variables. Keeping all would keep their connections from the pool."""

    def add(self, session: Session) -> None:
        """Begin to watch a session."""
        session.info[_WATCH], self.earlier[session] = self, _changes(session)
        self._kept = [session, *(each for each in self._kept if each.new or each.dirty or each.deleted)]
        session.expunge_all = partial(self._before_close, session)  # `close` calls this before it emits any event
        for conn in _connections.get(session, ()):
            self.add_connection(conn)

    def add_connection(self, conn: Connection) -> None:
        """Watch a session's statements. Its own events miss the `bulk_*` methods and enqueues."""
        if conn is not self.transaction.sync and not conn.closed:
            listen(conn, "before_cursor_execute", _before_statement)
            listen(conn, "after_cursor_execute", _after_statement)
            listen(conn, "commit", _forget)

    def finish(self) -> None:
        """`HandlerTransaction.finish`, which first raises `TransactionMisuse` if another session has lost a change."""
        for session in self.shared:
            _on_rollback(session)
        unsaved = [*self.dropped.values(), *(each for session in list(self.earlier) for each in self.unsaved(session))]
        if unsaved or self in _uncommitted.copy().values():
            classes = ", ".join(sorted({type(each).__name__ for each in unsaved})) or "uncommitted statements"
            raise TransactionMisuse(
                f"The handler left unsaved changes ({classes}) in a session that Rowlock doesn't commit, so they would "
                "be lost. Make them through ctx.session() or ctx.asession(). To discard them, roll that session back."
            )
        self.transaction.finish()

    def close(self) -> None:
        """Stop watching."""
        self.is_open, self._kept = False, []
        for session in list(self.earlier):
            vars(session).pop("expunge_all", None)
            session.info.pop(_WATCH, None)
        for conn, watch in _uncommitted.copy().items():
            if watch is self:
                _forget(conn)

    def unsaved(self, session: Session) -> list[object]:
        """Return the objects of this database that were changed in the transaction, and haven't been flushed."""
        earlier, unsaved = self.earlier[session], list[object]()
        for key, change in () if session in self.shared else _changes(session).items():
            if list(map(id, change)) != list(
                map(id, earlier.get(key, ()))
            ):  # `==` fails for arrays and SQL expressions
                with suppress(Exception):  # the session can't tell the object's database
                    bind = session.get_bind(object_mapper(change[0]))
                    unsaved += change[:1] if bind is self.transaction.sync or self.is_same(bind.engine) else []
        return unsaved

    def _before_close(self, session: Session) -> None:
        unsaved = self.unsaved(session)
        if sys.exception() is None:
            self.dropped.update({id(each): each for each in unsaved})
        else:  # the handler may catch the exception, and mean to do without these changes
            self.has_written |= bool(unsaved)
            _on_rollback(session)
        type(session).expunge_all(session)


@contextmanager
def watching(db: Database, job: str, transaction: HandlerTransaction) -> Generator[Watch]:
    """Watch the sessions that the block uses. At its end, warn if one has written, once for each job."""
    _watch.set(watch := Watch(db, transaction))
    try:
        if (attempt := current.get()) is not None:
            for session in list(_used.get(attempt, ())):
                _on_use(session)
        yield watch
    finally:
        watch.close()
        if watch.has_written:
            db.warn_once(
                "Job %r wrote through another session while its transaction was open. That write isn't part of the "
                "transaction, so it can repeat or be lost. Use ctx.session() or ctx.asession(). To write separately "
                "on purpose, use a Core connection, as in `with engine.begin() as connection:`.",
                job,
            )


def _changes(session: Session) -> Changes:
    changes: Changes = {id(each): [each, "deleted"] for each in session.deleted}
    for each in (*session.new, *filter(session.is_modified, session.dirty)):
        histories = [attribute.history for attribute in attributes.instance_state(each).attrs]
        changes[id(each)] = [each, *(value for history in histories for value in (*history.added, *history.deleted))]
    return changes


def _watch_here() -> Watch | None:
    watch = _watch.get()
    return watch if watch is not None and watch.is_open else None  # a task can outlive the transaction


def _before_statement(conn: Connection, _cursor: Any, statement: str, *_: Any) -> None:
    if (watch := _watch_here()) is None:
        return
    if _TEMPORARY.match(statement):
        watch.with_temporary_tables.add(conn)
    elif _WRITE.match(statement) and watch.is_same(conn.engine):
        watch.has_written = True  # now, because on SQLite the statement fails: the handler has the write lock


def _after_statement(conn: Connection, cursor: Any, statement: str, *_: Any) -> None:
    if (watch := _watch_here()) is None or watch.is_flushing_earlier or conn in watch.with_temporary_tables:
        return
    if _WRITE.match(statement) and cursor.rowcount and watch.is_same(conn.engine) and not driver_autocommits(conn):
        _uncommitted[conn] = watch


def _forget(conn: Connection) -> None:
    _uncommitted.pop(conn, None)


@event.listens_for(Session, "after_transaction_create")
def _on_use(session: Session, _transaction: object = None) -> None:
    if (attempt := current.get()) is not None:
        _used.setdefault(attempt, WeakSet()).add(session)
    watch, owner = _watch_here(), session.info.get(_WATCH)
    if owner is not None and owner is not watch:
        for each in filter(None, (owner, watch)):
            each.shared.add(session)
    elif owner is None and watch is not None and session is not watch.transaction.orm_session:
        watch.add(session)


@event.listens_for(Session, "do_orm_execute")
def _on_execute(state: ORMExecuteState) -> None:
    _on_use(state.session)


@event.listens_for(Session, "before_attach")
def _on_attach(session: Session, instance: object) -> None:
    _on_use(session)
    if (watch := _watch_here()) is not None:
        watch.dropped.pop(id(instance), None)  # its new session saves the changes


@event.listens_for(Session, "after_begin")
def _on_begin(session: Session, _transaction: SessionTransaction, conn: Connection) -> None:
    _connections.setdefault(session, WeakSet()).add(conn)
    if (watch := _watch_here()) is not None:
        watch.add_connection(conn)


@event.listens_for(Session, "before_flush")
def _on_flush(session: Session, _context: object, _instances: object) -> None:
    if (watch := _watch_here()) is not None and watch.earlier.get(session):
        watch.is_flushing_earlier = not watch.unsaved(session)


@event.listens_for(Session, "after_transaction_end")  # a flush has one, whether it fails or not
def _on_end(_session: Session, _transaction: SessionTransaction) -> None:
    if (watch := _watch_here()) is not None:
        watch.is_flushing_earlier = False


@event.listens_for(Session, "after_rollback")
def _on_rollback(session: Session) -> None:
    for conn in _connections.get(session, ()):
        if not conn.closed:  # otherwise an earlier `close` has discarded its writes
            _forget(conn)
