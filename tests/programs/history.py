"""What has happened in a run, as a list of events. An event's `id` is a job's, and its `call` is a call's number."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from programs.program import Action, Call
from rowlock import BatchEnded

event = dataclass(frozen=True, eq=False)  # the same thing can happen twice


@dataclass
class History:
    calls: dict[int, Call] = field(default_factory=dict)
    """The calls that were made, by number."""
    events: list[object] = field(default_factory=list)

    def add(self, happened: object) -> None:
        self.events.append(happened)

    def of[E](self, kind: type[E], **fields: Any) -> list[E]:
        """Return the events of a kind whose fields have these values, oldest first."""
        found = [each for each in self.events if isinstance(each, kind)]
        return [each for each in found if all(getattr(each, name) == value for name, value in fields.items())]

    def before(self, happened: object) -> History:
        return History(self.calls, self.events[: self.events.index(happened)])

    def after(self, happened: object) -> History:
        return History(self.calls, self.events[self.events.index(happened) + 1 :])

    def jobs(self) -> dict[int, Seen]:
        """Return each job as it was last seen, also if it has been deleted since."""
        return {job.id: job for job in self.of(Seen)}

    def calls_of(self, id: int) -> list[Call]:
        """Return the calls that a job has had. A debounce and `continue_as_new` replace the first."""
        numbers = {job.call for job in self.of(Seen, id=id) if job.call}
        return [self.calls[number] for number in sorted(numbers)]

    def paused(self) -> set[str]:
        """Return the names of the queues and limits that are paused."""
        return {each.name for each in self.of(Paused) if not self.after(each).of(Resumed, name=each.name)}

    def options(self, call: int) -> dict[str, Any]:
        """Return the options with which a call's job is declared."""
        return self.calls[call].declaration.options


# --- in the tables ---


@event
class Seen:
    """A job's row that is new, or has changed."""

    id: int
    job: str
    call: int | None
    """None if the arguments are dropped or damaged."""
    state: str
    compensation: str | None
    error_category: str | None
    run: int
    queue: str
    run_at: datetime | None = field(repr=False)
    expires_at: datetime | None = field(repr=False)


@event
class Deleted:
    id: int


@event
class Committed:
    """A row that the ledger has in the end."""

    id: int
    run: int
    name: str


# --- in handlers ---


@event
class Started:
    id: int
    run: int
    call: int
    saga: int | None
    """The job that this one compensates."""
    now: datetime


@event
class Returned:
    id: int
    run: int
    call: int
    saga: int | None


@event
class CalledBack:
    id: int
    batch: int
    ended: BatchEnded


@event
class ReachedStep:
    """A run's first step of any kind."""

    id: int
    run: int


@event
class StepRan:
    id: int
    run: int
    name: str


@event
class Wrote:
    """A return from `ctx.transaction`, which promises a row in the ledger."""

    id: int
    run: int
    name: str


@event
class GotResult:
    id: int
    run: int
    call: int
    """The child's call."""
    failed: bool
    value: int | None


@event
class AddedCompensation:
    id: int
    run: int
    call: int


@event
class PassedPoint:
    id: int
    run: int


@event
class HandlerEnqueued:
    call: int


# --- around them ---


@event
class Acted:
    action: Action


@event
class Enqueued:
    id: int
    call: int
    created: bool


@event
class OpenedBatch:
    batch: int
    callback: int
    members: set[int]


@event
class Changed:
    """An operator's change that Rowlock has accepted."""

    id: int
    verb: str
    force: bool


@event
class Paused:
    name: str


@event
class Resumed:
    name: str


@event
class Copied:
    """The new job of a rerun."""

    id: int


@event
class Raised:
    """An exception that Rowlock has logged, or has raised to the operator."""

    error: BaseException
    is_logged: bool


@event
class Crashed:
    """An exception that has ended the run."""

    error: Exception


@event
class Drained:
    """A drain that has ended before its limit. The lists explain the jobs that could have started."""

    startable: list[str]
    after_second_drain: list[str]


@event
class Waited:
    """The end of a wait for all jobs."""

    came_to_rest: bool


@event
class Inspected:
    """What the operator finds after such a wait."""

    is_repaired: bool
    unfinished: dict[int, str]
    """The sentences of `explain`, by id."""
    problems: set[str]
    """The kinds of problems in `status`."""
    has_cycle: bool
    """Whether `status` says that jobs wait for each other."""


@event
class SweptAll:
    """The last event of a run in which every job has ended."""

    rows_left: dict[str, int]
