"""Read the job ids of a command line, and change those jobs one by one."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime

from rowlock.cli import output
from rowlock.cli.error_exit import CommandError, print_error
from rowlock.errors import InvalidState, KeyTaken, NotFound
from rowlock.model.helpers.validation import parsed_job_id, short_repr
lazy from rowlock.admin.schemas.sums import sum_results
lazy from rowlock.model.attempts.settlement import State
lazy from rowlock.store.admin import records
lazy from rowlock.store.admin.bulk import BulkResult
lazy from rowlock.store.connections.database import Database


def parse_ids_and_app(first: Sequence[str] | None, last: str | None) -> tuple[list[int], str | None]:
    """Return the sorted ids and the application of `[ID]... [APP]`, where both may be missing. Raises CommandError.

    The parser takes the last argument for the application, also if it is an id.
    """
    words = [each for each in (*(first or ()), last) if each is not None]
    has_app = bool(words) and parsed_job_id(words[-1]) is None and not re.fullmatch(r"[\d,\s]+", words[-1])
    ids: set[int] = set()
    for word in words[:-1] if has_app else words:
        if not (id := parsed_job_id(word)):
            raise CommandError(
                f"{short_repr(word)} is neither a job ID nor an application. Pass each ID as an argument of its own, "
                "and the application last, as in: 42 43 newsroom.main:app"
            )
        ids.add(id)
    return sorted(ids), words[-1] if has_app else None


def change_each(change: Callable[[int], BulkResult | State], ids: Sequence[int]) -> BulkResult:
    """Change each job by its id, and return the sum. If a job is refused, print why and go on.

    A change with `ids=` would skip jobs without a reason, also some that it changes by `id`, such as a dead saga.
    """
    results: dict[int, BulkResult] = {}
    for id in ids:
        try:
            result = change(id)
        except (NotFound, InvalidState, KeyTaken) as refusal:
            print_error(refusal)
        except Exception:
            output.note(f"The command has stopped at job {id}, and hasn't tried the higher IDs.")
            raise
        else:
            results[id] = result if isinstance(result, BulkResult) else BulkResult(1, 0)  # a cancel returns a state
    total = sum_results({str(id): each for id, each in results.items()})
    return replace(total, ids=tuple(results), new_ids=tuple(id for each in results.values() for id in each.new_ids))


def unless_ended_since(
    db: Database, previewed_at: datetime, change: Callable[[int], BulkResult | State]
) -> Callable[[int], BulkResult | State]:
    """Return a change that refuses a job that has ended after the preview, which hasn't shown how it ended."""

    def checked_change(id: int) -> BulkResult | State:
        job = db.run(records.get, id)
        if job.finished_at is not None and job.finished_at > previewed_at:
            raise InvalidState(
                f"Job {id} has ended since the preview, and is now {job.state}. Check it, and try again."
            )
        return change(id)

    return checked_change
