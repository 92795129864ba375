"""Fail a Flask request, command or job for a lost write, after all of its teardown.

Flask closes sessions in teardown functions. By then it has turned an error into a response, and an exception would skip
the other functions. This uses Flask's signals instead of the extension, because a plain `App` has the same problem.
"""

import sys
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from rowlock.store.process_lock import once


@dataclass(slots=True)
class Ending:
    """What is known about the end of one application context."""

    is_success: bool
    defers_errors: bool
    """Whether a close must not raise: in a request, whose status isn't known yet, and during the teardown."""
    response: Any = None
    failure: Exception | None = None
    """The error to raise if the context would otherwise end with a success."""


_endings: WeakKeyDictionary[object, Ending] = WeakKeyDictionary()
_torn_down: ContextVar[Ending | None] = ContextVar("rowlock_torn_down", default=None)


def watch() -> Ending | None:
    """Watch the current application context, and return its ending. Return None outside of a context."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return None
    _connect_signals()
    # No signal comes before the teardown functions. The last of them runs first.
    teardowns = flask.current_app.teardown_appcontext_funcs
    if teardowns[-1:] != [_before_teardown]:
        teardowns.append(_before_teardown)
    in_request = flask.has_request_context()
    return _endings.setdefault(_context(), Ending(is_success=not in_request, defers_errors=in_request))


@once
def _connect_signals() -> None:
    flask = sys.modules["flask"]
    flask.request_finished.connect(_on_response)
    flask.appcontext_tearing_down.connect(_on_teardown)
    flask.appcontext_popped.connect(_on_popped)


def _before_teardown(_error: BaseException | None) -> None:
    _endings.setdefault(_context(), Ending(is_success=True, defers_errors=True)).defers_errors = True


def _context() -> object:
    return sys.modules["flask"].g._get_current_object()  # noqa: SLF001 - Flask's API


def _on_response(_app: object, response: Any, **_: object) -> None:
    if ending := _endings.get(_context()):
        ending.response = response
        ending.is_success = response.status_code < 400


def _on_teardown(_app: object, exc: BaseException | None = None, **_: object) -> None:
    ending = _endings.pop(_context(), None)
    _torn_down.set(ending if exc is None else None)


def _on_popped(_app: object, **_: object) -> None:
    ending = _torn_down.get()
    _torn_down.set(None)
    if ending and ending.failure and ending.is_success and sys.exception() is None:
        if ending.response is not None:
            ending.response.close()  # the server would, but it never gets this response
        raise ending.failure
