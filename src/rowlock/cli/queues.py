"""`rowlock queues …`."""

from dataclasses import asdict
from typing import Annotated

import typer

from rowlock.cli import output
from rowlock.cli.error_exit import exit_on_error
from rowlock.cli.jobs import count_as_json
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.cli.schemas import AllSchemas, app_and_scope, confirm_all, print_change
lazy from rowlock.admin.queues import QueueInfo, schemas_of_queue
lazy from rowlock.admin.schemas.scope import format_names
lazy from rowlock.admin.schemas.sums import sum_queues

Name = Annotated[str, typer.Argument(metavar="QUEUE", description="The queue's name.")]


@exit_on_error
def list_(app: Application = None, database: DatabaseOption = None, json: Json = False) -> None:
    """List the queues that this program serves, that have jobs, or that are paused.

    `rowlock jobs counts` has the number of jobs in each state. The numbers are sums over all schemas, unless --schema
    names one.

    \b
    Examples:
      rowlock queues list newsroom.main:app
      rowlock queues list --json
    """
    with app_and_scope(app, database) as (loaded_app, scope):
        queues = sum_queues(scope.each(lambda name: loaded_app.queues.list(database=name)))
        if json:
            output.document(
                [
                    asdict(queue)
                    | {"counts": list(map(count_as_json, queue.counts))}
                    | ({"paused_in": paused_in} if scope.has_several else {})
                    for queue, paused_in in queues
                ]
            )
            return
        rows = [
            _queue_row(queue, f" in {format_names(paused_in)}" if scope.has_several and paused_in else "")
            for queue, paused_in in queues
        ]
        output.table(("queue", "paused", "slots", "table", "due", "running"), rows)


@exit_on_error
def pause(
    name: Name,
    app: Application = None,
    by: By = None,
    database: DatabaseOption = None,
    all_schemas: AllSchemas = False,
    json: Json = False,
) -> None:
    """Stop all workers from claiming jobs of a queue, until it is resumed. Running jobs finish.

    \b
    Examples:
      rowlock queues pause billing newsroom.main:app
      rowlock queues pause billing --by ann --json
      rowlock queues pause billing --all-schemas
    """
    with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
        schemas = schemas_of_queue(scope.databases, loaded_app, name)
        if len(schemas) > 1:
            confirm_all(scope, f"Pause queue {name!r}", all_schemas=all_schemas)
        changes = scope.each(lambda each: loaded_app.queues.pause(name, by=by, detached=True, database=each), schemas)
        changed = any(changes.values())
        message = f"queue {name!r} {'is paused' if changed else 'was already paused'}"
        print_change(scope, changes, message, {"queue": name, "paused": True, "changed": changed}, json=json)
        queues = scope.each(lambda schema: loaded_app.queues.list(database=schema)).values()
        known = sorted({each.name for infos in queues for each in infos if each.counts or each.slots_per_worker})
        if name not in known:  # another program may own the queue, but the name may also be a typo
            choices = ", ".join(map(repr, known)) or "none"
            output.note(
                f"There is no queue {name!r} in this program or in the database. The known queues are {choices}."
            )


@exit_on_error
def resume(
    name: Name,
    app: Application = None,
    by: By = None,
    database: DatabaseOption = None,
    all_schemas: AllSchemas = False,
    json: Json = False,
) -> None:
    """Resume a paused queue. Workers notice it at their next poll.

    \b
    Example:
      rowlock queues resume billing newsroom.main:app
    """
    with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
        schemas = scope.databases if all_schemas else schemas_of_queue(scope.databases, loaded_app, name)
        if len(schemas) > 1:
            confirm_all(scope, f"Resume queue {name!r}", all_schemas=all_schemas)
        changes = scope.each(lambda each: loaded_app.queues.resume(name, by=by, detached=True, database=each), schemas)
        changed = any(changes.values())
        state = "was resumed, so workers can claim from it again" if changed else "wasn't paused"
        print_change(
            scope, changes, f"queue {name!r} {state}", {"queue": name, "paused": False, "changed": changed}, json=json
        )


def _queue_row(queue: QueueInfo, pause_suffix: str) -> tuple[str, ...]:
    return (
        queue.name,
        output.instant(queue.paused_at) + pause_suffix,
        "" if queue.slots_per_worker is None else str(queue.slots_per_worker),
        queue.table or "",
        *(("?", "?") if queue.unreadable else (str(queue.pending.due), str(queue.running))),
    )
