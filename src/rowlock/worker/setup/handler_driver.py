"""Warn if handlers can't get the driver that the database's URL selects."""

from collections.abc import Iterable
from typing import Any

from rowlock.model.jobs.job import Job
from rowlock.store.connections.database import Database
from rowlock.store.connections.targets import given_engines
from rowlock.store.dialects.connector import named_driver


def driver_warning(db: Database, jobs: Iterable[Job[Any, Any]]) -> str | None:
    """Return the warning for a worker's start, or None."""
    if not db.dialect.has_server or given_engines(db.target):
        return None
    if problem := db.driver_problem(is_async=True):
        # An async transactional handler has refused the start by now. But a job's steps are unknown until it runs.
        may_have_steps = any(
            job._definition.is_async and job._definition.parameters.context is not None for job in jobs
        )
        return f"ctx.atransaction won't work in database {db.name!r}. {problem}" if may_have_steps else None
    connector = db.dialect.connector
    recipes = (connector.recipe(db, is_async=False), connector.async_handler_recipe(db))
    used = sorted({named_driver(each.url) for each in recipes if each})
    named = named_driver(db.url)
    if not named or named in used:
        return None
    return (
        f"the URL of database {db.name!r} names the driver {named}, but handlers run their SQL on "
        f"{' or '.join(used)}. Remove +{named} from the URL, or pass your own engine to App."
    )
