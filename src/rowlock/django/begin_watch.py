"""Notice statements that may begin a transaction on MySQL. Unlike other drivers, mysqlclient doesn't report one."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

_MAY_BEGIN = re.compile(r"\b(?:BEGIN|TRANSACTION|XA|CALL|EXECUTE)\b(?!`)", re.IGNORECASE)  # not a quoted column


class _Watch:
    """An execute wrapper for one Django connection."""

    has_matched = False

    def __call__(self, execute: Callable[..., Any], sql: Any, *rest: Any) -> Any:
        self.has_matched = self.has_matched or _MAY_BEGIN.search(str(sql)) is not None
        return execute(sql, *rest)


def install(*, connection: Any, **_kwargs: object) -> None:
    """Watch a MySQL connection, as a receiver of `connection_created`."""
    if connection.vendor == "mysql" and _watch_of(connection) is None:
        connection.execute_wrappers.insert(0, _Watch())  # an open `execute_wrapper()` block will pop the last one


def may_have_begun(wrapper: Any) -> bool:
    """Return whether a statement may have begun a transaction since the last call. True for an unwatched connection."""
    if (watch := _watch_of(wrapper)) is None:
        return True
    has_matched, watch.has_matched = watch.has_matched, False
    return has_matched


def _watch_of(wrapper: Any) -> _Watch | None:
    return next((each for each in wrapper.execute_wrappers if isinstance(each, _Watch)), None)
