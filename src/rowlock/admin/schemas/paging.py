"""One list, newest first, of the jobs or audit entries of several schemas.

Each schema has its own ids, so the cursor has a position for each. With one database, it is simply an id.
"""

import heapq
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from operator import attrgetter
from time import monotonic
from typing import NamedTuple, Protocol

from rowlock.admin.filters import checked_by
from rowlock.admin.schemas.scope import Scope
from rowlock.errors import ArgumentError
from rowlock.model.helpers.validation import short_repr
from rowlock.store.admin import audit
from rowlock.store.admin.audit import AuditEntry
from rowlock.store.admin.records import MAX_ID, JobRecord
from rowlock.store.connections.registry import TELEMETRY

_END_OF_LIST = 0


class _Page[T_co](Protocol):
    @property
    def items(self) -> Sequence[T_co]: ...
    @property
    def next(self) -> int | None: ...


class MergedPage[T: (JobRecord, AuditEntry)](NamedTuple):
    """The items with their database names, and the cursor of the next page, or None on the last one."""

    items: list[tuple[str, T]]
    next: int | str | None


class Cursor:
    """The position of a list in each schema. Raises ArgumentError if `after` isn't a cursor of this scope."""

    def __init__(self, scope: Scope, after: str | None) -> None:
        self._has_several = scope.has_several
        self._checksum = f"{zlib.crc32(' '.join(scope.databases).encode()):x}"
        self.after: dict[str, int | None] = dict.fromkeys(scope.databases)
        """The `after` of each schema's next page."""
        if after is None:
            return
        checksum, *ids = after.split(".") if scope.has_several else (self._checksum, after)
        are_ids = all(re.fullmatch("[0-9]{0,19}", id) and int(id or 0) <= MAX_ID for id in ids)
        if checksum != self._checksum or len(ids) != len(self.after) or not are_ids:
            fault = "isn't a position in this list" if scope.has_several else "isn't a whole number, or is too large"
            raise ArgumentError(f"The page cursor {short_repr(after)} {fault}. Start again at the first page.")
        self.after = {name: int(id) if id else None for name, id in zip(self.after, ids, strict=True)}

    def merge[T: (JobRecord, AuditEntry)](
        self, pages: Mapping[str, _Page[T]], limit: int, time_of: Callable[[T], datetime]
    ) -> MergedPage[T]:
        """Return the newest `limit` items of the pages that were read at this position."""
        lists = ([(name, item) for item in page.items] for name, page in pages.items())
        items = list(islice(heapq.merge(*lists, key=lambda pair: time_of(pair[1]), reverse=True), limit))
        last_ids = {name: item.id for name, item in items}
        after = self.after | last_ids
        for name, page in pages.items():
            if not page.items or page.items[-1].id == last_ids.get(name):
                after[name] = page.next or _END_OF_LIST
        if all(after[name] == _END_OF_LIST for name in pages):
            return MergedPage(items, None)
        if not self._has_several:
            return MergedPage(items, next(iter(after.values())))
        return MergedPage(items, ".".join([self._checksum, *("" if id is None else str(id) for id in after.values())]))


def audit_page(
    scope: Scope, *, by: str | None, after: str | None, is_narrowed: bool, action: str | None = None, limit: int = 50
) -> MergedPage[AuditEntry]:
    """Return a page of the schemas' audit logs.

    A telemetry database has the entries of all databases. If `is_narrowed`, only those of the scope are returned.
    """
    first = next(iter(scope.databases.values()))
    by = checked_by(by)
    audit_db = first.telemetry or first
    audit_scope = Scope([audit_db]) if audit_db.name == TELEMETRY else scope
    cursor = Cursor(audit_scope, after)
    only_databases = scope.databases if is_narrowed and audit_scope is not scope else None
    pages = audit_scope.read(
        lambda conn, db: audit.list_(
            conn, db, action=action, by=by, limit=limit, after=cursor.after[db.name], databases=only_databases
        )
    )
    page = cursor.merge(pages, limit, attrgetter("at"))
    items = [(str(each.detail.get("database", name)), each) for name, each in page.items]
    return MergedPage([(name, each) for name, each in items if not is_narrowed or name in scope.databases], page.next)


def time_shares(scope: Scope, seconds: float) -> Callable[[], float]:
    """Return a function that gives the next schema its share of a time limit. Unused time goes to the later ones."""
    deadline = monotonic() + seconds
    schemas_left = len(scope.databases) + 1

    def next_share_s() -> float:
        nonlocal schemas_left
        schemas_left -= 1
        return max(deadline - monotonic(), 0) / max(schemas_left, 1) if scope.has_several else seconds

    return next_share_s
