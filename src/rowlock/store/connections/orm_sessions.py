"""Keep facts about the application's ORM sessions without changing them."""

import re
from typing import Any
from weakref import ref

from sqlalchemy import Connection
lazy from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_session
lazy from sqlalchemy.orm import Session, scoped_session

_COMMENT = r"\s|--[^\n]*\n|/\*.*?\*/"
_WRITE = re.compile(
    rf"(?:{_COMMENT})*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)
_NO_WRITE = re.compile(
    rf"(?:{_COMMENT}|\()*+(?:SELECT|WITH|SET|SHOW|SAVEPOINT|RELEASE|ROLLBACK\s+TO)\b", re.IGNORECASE | re.DOTALL
)


class BySession[T]:
    """A value for each session, until that session is garbage-collected.

    A session's `info` belongs to the application, which may serialize it. And a `WeakKeyDictionary` would need a hash,
    which a dataclass doesn't have.
    """

    def __init__(self) -> None:
        self._entries: dict[int, tuple[ref[Session], T]] = {}

    def __setitem__(self, session: Session, value: T) -> None:
        key = id(session)
        self._entries[key] = ref(session, lambda _: self._entries.pop(key, None)), value

    def __getitem__(self, session: Session) -> T:
        return self._entries[id(session)][1]

    def get(self, session: Session) -> T | None:
        """Return the session's value, if it has one."""
        entry = self._entries.get(id(session))
        return None if entry is None else entry[1]

    def sessions(self) -> list[Session]:
        """Return the sessions that have a value."""
        entries = self._entries.copy()  # other threads and the garbage collector can change them
        return [session for reference, _ in entries.values() if (session := reference()) is not None]


def session_behind(given: Any) -> Session | None:
    """Return the sync session that a passed or bound object stands for here, if any. This creates no session."""
    if isinstance(given, Connection):  # such as Django's, whose process needs no ORM
        return None
    if is_scoped(given):
        try:
            given = given() if given.registry.has() else None
        except Exception:  # noqa: BLE001 - the application's scope function fails outside of its scope
            return None
    session = getattr(given, "sync_session", given)
    return session if isinstance(session, Session) else None


def is_scoped(given: object) -> bool:
    """Return whether a passed or bound object is a registry of sessions."""
    return isinstance(given, scoped_session | async_scoped_session)


def async_session_of(session: Session) -> AsyncSession | None:
    """Return the `AsyncSession` that wraps this session, if any."""
    try:
        return async_session(session)
    except TypeError:  # SQLAlchemy needs a hash for that, so an `AsyncSession` can't wrap a session without one
        return None


def is_write(statement: str) -> bool:
    """Return whether a statement is known to change rows."""
    return _WRITE.match(statement) is not None


def may_write(statement: str) -> bool:
    """Return whether a statement is anything but a query, a session setting or a savepoint."""
    return _NO_WRITE.match(statement) is None or is_write(statement)
