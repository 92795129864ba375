"""The queues and failure groups of many schemas, with one statement for each that has no failures."""

from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy.engine import Connection

from rowlock.admin.queues import QueueInfo, queues_from_survey, table_queues
from rowlock.admin.schemas.scope import Scope
from rowlock.admin.schemas.sums import (
    FAILURE_KEY,
    SharedFailure,
    group_across_schemas,
    shared_failures,
    sum_failures,
    sum_queues,
)
from rowlock.model.attempts.settlement import State
from rowlock.store.admin import failures as failure_store
from rowlock.store.admin.counts import MAX_ROWS, FailureGroup, survey_jobs
from rowlock.store.admin.group_facts import with_facts
from rowlock.store.admin.records import get_many
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import in_snapshot
from rowlock.worker.setup.app_view import AppView


class Sums(NamedTuple):
    """The queues, each with the schemas in which it is paused, and the failure groups, latest first."""

    queues: list[tuple[QueueInfo, list[str]]]
    failures: list[SharedFailure]


def survey_all(
    scope: Scope,
    app: AppView,
    counted: Collection[State] = (State.PENDING, State.RUNNING),
    *,
    failures: bool = True,
    keep: int | str = MAX_ROWS,
) -> Sums:
    """Return the sums of the scope's schemas, with the jobs in the `counted` states, and the `failures` if wanted.

    Only the newest job of each failure group is loaded. `keep` cuts the lists of each schema, as for `survey_jobs`.
    """

    def read(conn: Connection, db: Database) -> tuple[list[QueueInfo], list[FailureGroup]]:
        schema_survey = survey_jobs(conn, db, counted, failure_store.FAILURE_STATES if failures else (), keep=keep)
        queues = queues_from_survey(db, app, schema_survey)
        return queues + table_queues(conn, db, app, tuple(State)), with_facts(conn, db, schema_survey.failures)

    by_schema = scope.read(read)
    groups = group_across_schemas({name: schema_groups for name, (_, schema_groups) in by_schema.items()}, FAILURE_KEY)
    newest_ids: dict[str, list[int]] = {}
    for group in groups:
        group.sort(key=lambda pair: pair[1].last.timestamp() if pair[1].last else 0, reverse=True)
        newest_ids.setdefault(group[0][0], []).append(group[0][1].latest_id)
    loaded = scope.each(lambda name: scope.databases[name].run(get_many, newest_ids[name]), newest_ids)
    records = {(name, record.id): record for name, jobs in loaded.items() for record in jobs}
    queues = sum_queues({name: queues for name, (queues, _) in by_schema.items()})
    keys = [(group[0][0], group[0][1].latest_id) for group in groups]
    if any(key not in records for key in keys):  # a job was deleted just now, so use a snapshot
        return Sums(
            queues, sum_failures(scope.read(in_snapshot(failure_store.failure_groups), retrying=True, keep=MAX_ROWS))
        )
    return Sums(queues, shared_failures(groups, [records[key] for key in keys]))
