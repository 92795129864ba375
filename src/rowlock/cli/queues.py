"""`rowlock queues …`."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from rowlock.cli import output
from rowlock.cli.failing import exit_on_error
from rowlock.cli.jobs import count_as_json
from rowlock.cli.lookup import application_for
from rowlock.cli.options import Application, By, DatabaseOption, Json

if TYPE_CHECKING:
    from rowlock.admin.queues import QueueInfo

Name = Annotated[str, typer.Argument(metavar="QUEUE", help="The queue's name.", show_default=False)]


@exit_on_error
def list_(app: Application = None, database: DatabaseOption = None, json: Json = False) -> None:
    """List the queues that this program serves, that have jobs, or that are paused.

    `rowlock jobs counts` has the number of jobs in each state.

    \b
    Examples:
      rowlock queues list newsroom.main:app
      rowlock queues list --json
    """
    with closing(application_for(app, database)) as loaded_app:
        found = loaded_app.queues.list(database=database)
    if json:
        output.document([asdict(queue) | {"counts": list(map(count_as_json, queue.counts))} for queue in found])
        return
    output.table(("queue", "paused", "workers", "table", "due", "running"), [_row(queue) for queue in found])


@exit_on_error
def pause(
    name: Name, app: Application = None, by: By = None, database: DatabaseOption = None, json: Json = False
) -> None:
    """Stop all workers from claiming jobs of a queue, until it is resumed. Running jobs finish.

    \b
    Examples:
      rowlock queues pause billing newsroom.main:app
      rowlock queues pause billing --by ann --json
    """
    with closing(application_for(app, database)) as loaded_app:
        changed = loaded_app.queues.pause(name, by=by, database=database)
        there = [each.name for each in loaded_app.queues.list(database=database) if each.counts or each.workers]
    message = f"queue {name!r} is paused{'' if changed else ', as it was before'}"
    output.answer(message, {"queue": name, "paused": True, "changed": changed}, json=json)
    if name not in there:  # another program may own the queue, but the name may also be a typo
        known = ", ".join(map(repr, there)) or "none"
        output.note(
            output.readable(
                f"this program doesn't serve a queue {name!r}, and it has no jobs; the known queues are {known}"
            )
        )


@exit_on_error
def resume(
    name: Name, app: Application = None, by: By = None, database: DatabaseOption = None, json: Json = False
) -> None:
    """Resume a paused queue. Workers notice it at their next poll.

    \b
    Example:
      rowlock queues resume billing newsroom.main:app
    """
    with closing(application_for(app, database)) as loaded_app:
        changed = loaded_app.queues.resume(name, by=by, database=database)
    message = (
        f"queue {name!r} is resumed, and workers claim from it again" if changed else f"queue {name!r} wasn't paused"
    )
    output.answer(message, {"queue": name, "paused": False, "changed": changed}, json=json)


def _row(queue: QueueInfo) -> tuple[str, ...]:
    return (
        queue.name,
        output.instant(queue.paused_at),
        "" if queue.workers is None else str(queue.workers),
        queue.table or "",
        *(("?", "?") if queue.unreadable else (str(queue.pending.due), str(queue.running))),
    )
