"""The page of limits, and its form."""

from collections.abc import Iterator

from sqlalchemy.engine import Connection
from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.limit_problems import limit_problems
from rowlock.admin.schemas.sums import sum_limits
from rowlock.model.admin.problems import MAX_WAIT, Problem
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.admin.limits import declared_in_words
from rowlock.store.admin.stalled import parked_jobs
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import database_now
from rowlock.web.page import PageContext
from rowlock.web.pages.causes import find_causes
from rowlock.web.pages.confirmation import ask_for_schemas, confirmed_schemas, failure_notice, schemas_phrase
from rowlock.web.pages.parameters import parse_whole_number
from rowlock.web.pages.truncation import cut_rows


def limits(page: PageContext) -> Response:
    """List the limits, below those that hold jobs back."""
    per = {name: limit.per.text for name, limit in page.views.app._declared_limits.items() if limit.per}
    all_limits = sum_limits(page.scope.each(lambda name: page.views.limits.list(database=name)))
    shown = cut_rows(all_limits, lambda row: (not row[0].is_set, -row[0].running))
    return page.render(
        "limits.html",
        limits=shown,
        total=len(all_limits),
        per=per,
        problems=find_causes(page, _find_problems),
        declared_in_words=declared_in_words,
    )


def _find_problems(conn: Connection, db: Database) -> Iterator[Problem]:
    now = database_now(conn, db)
    return limit_problems(conn, db, parked_jobs(conn, db, now, MAX_ROWS), now, MAX_WAIT)


def change_limit(page: PageContext) -> Response:
    """Override a limit, or reset it to its declared values."""
    page.accept_only("name", "action", "concurrency", "rate", "confirmed", "schema")
    if page.param("action") not in {None, "set", "reset"}:
        raise HTTPException(400, "There is no such action. Reload the page, and try again.")
    name = page.raw_param("name") or ""
    api = page.views.limits
    is_reset = page.param("action") == "reset"
    values = {} if is_reset else {field: parse_whole_number(page.param(field)) for field in ("concurrency", "rate")}
    if (schemas := confirmed_schemas(page)) is None:
        numbers = " and ".join(f"{field} {number:,}" for field, number in values.items() if number is not None)
        if not (is_reset or numbers):
            raise HTTPException(400, "Enter a number first.")
        question, verb = (f"Reset limit {name}", "Reset") if is_reset else (f"Set limit {name} to {numbers}", "Change")
        return ask_for_schemas(page, "/limits", question, verb, "name", "action", *values)

    def change(schema: str) -> None:
        if is_reset:
            api.reset(name, by=page.by, detached=True, database=schema)
        else:
            api.set(
                name, concurrency=values["concurrency"], rate=values["rate"], by=page.by, detached=True, database=schema
            )

    in_schemas = schemas_phrase(page, page.scope.each_that_has(change, schemas))
    message = "was reset to its declared values" if is_reset else "was changed"
    return page.redirect("/limits", f"Limit {name} {message}{in_schemas}.{failure_notice(page.scope.failed)}")
