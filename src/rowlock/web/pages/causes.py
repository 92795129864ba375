"""The problems that a page shows above its list."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from sqlalchemy.engine import Connection

from rowlock.admin.schemas.problems import merge_problems
from rowlock.admin.status import sort_by_urgency
from rowlock.model.admin.problems import Problem
from rowlock.store.connections.database import Database
from rowlock.web.page import PageContext


def find_causes(page: PageContext, find: Callable[[Connection, Database], Iterable[Problem]]) -> Sequence[Problem]:
    """Return what `find` reports in the page's schemas. Schemas with the same problem share one."""

    def read(conn: Connection, db: Database) -> list[Problem]:
        return [replace(each, database=db.name) for each in find(conn, db)]

    return sort_by_urgency(
        merge_problems((each for problems in page.scope.read(read).values() for each in problems), ())
    )
