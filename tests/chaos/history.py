"""The evidence of a run: its effects log and its tables, indexed for the checker. Standard library only.

There are two clocks. The log has the monotonic clock of the workers' machine, and the tables have the database's clock.
`History.local` converts, and is off by at most `History.clock_error`.
"""

import json
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace as Row
from typing import Any, NamedTuple

from chaos.causes import Causes

ITEM_DEFAULTS = dict.fromkeys(("key", "delay", "run_at", "expires", "timeout", "lock", "queue", "priority", "headers"))


def group[T](values: Iterable[T], key: Callable[[T], Any]) -> defaultdict[Any, list[T]]:
    groups = defaultdict(list)
    for value in values:
        groups[key(value)].append(value)
    return groups


@dataclass(slots=True)
class Request:
    """One transaction of a producer. `committed` is the actual outcome, also if the producer never learned it."""

    id: str
    kind: str
    items: list[Row]
    ack: Row | None
    committed: bool
    schema: str | None
    at: float

    @property
    def end(self) -> float:
        """A time by which the request had committed."""
        return self.ack.at if self.ack else math.inf


@dataclass(slots=True)
class Execution:
    """One call of a handler. `end` is None if its process died. `worker` is the worker's process id."""

    id: str
    name: str
    job_id: int
    attempt: int
    worker: int
    item: str | None
    start: float
    end: float | None
    outcome: str | None
    """returned, a step of its script, stopped (cancelled by the worker), or error."""
    schema: str | None = None
    run_at: float | None = None
    queue: str | None = None
    key: str | None = None
    header: str | None = None
    counts: dict[str, int] | None = None

    @property
    def returned(self) -> bool:
        return self.outcome == "returned"

    def belongs_to(self, attempt: int, worker_name: str) -> bool:
        """Return whether the tables mean this execution's claim."""
        return self.attempt == attempt and self.worker == pid_of(worker_name)


class Claim(NamedTuple):
    """A claim as the tables have it. `at` is on the log's clock."""

    at: float
    attempt: int
    worker: str


def pid_of(worker_name: str) -> int:
    """Return the process id of a worker. The tables name it `host:pid-random`."""
    return int(re.findall(r":(\d+)-", worker_name)[-1])


class History:
    """Everything that is known about a finished run.

    An *item* is a job or a row as its producer asked for it: its arguments and options, and its `request`.
    """

    def __init__(self, events: list[dict[str, Any]], tables: dict[str, list[dict[str, Any]]]) -> None:
        self.events = group((Row(**each) for each in sorted(events, key=lambda e: e["at"])), lambda e: e.event)
        self.tables = {name: [Row(**row) for row in rows] for name, rows in tables.items()}
        [self.setup], [self.drain], [begin] = self.events["setup"], self.events["drain"], self.events["faults_begin"]
        self.faults_begin: float = begin.at
        self.causes = Causes(self.events, self.setup.beat)
        self.excused = self.causes.excused(self.setup.lease)
        clock = min(self.events["clock"], key=lambda each: each.at - each.sent)
        self._offset = clock.database_time - clock.at
        self.clock_error = clock.at - clock.sent + 0.1
        queue_tables = self.setup.queue_tables

        rows = sorted(tables["rowlock_job"], key=lambda row: row["id"])
        self.spot_jobs = {row["id"]: Row(**row) for row in rows if row["job"].startswith("spot.")}
        self.jobs = {row["id"]: _job(row) for row in rows if row["id"] not in self.spot_jobs}
        self.results = {row.job_id: json.loads(row.value) for row in self.tables["rowlock_result"]}
        # Jobs with steps, and the jobs that they enqueue, have a rule of their own.
        of_steps = {id: self.jobs.pop(id) for id, job in list(self.jobs.items()) if job.job.startswith("steps.")}
        self.step_jobs_by_item = group(of_steps.values(), lambda job: job.item)
        attempts = (row for row in self.tables["rowlock_attempt"] if row.job_id in of_steps)
        self.step_attempts = group(attempts, lambda row: row.job_id)
        apart = of_steps.keys() | self.spot_jobs.keys()
        for name in ("rowlock_attempt", "rowlock_result"):
            self.tables[name] = [row for row in self.tables[name] if row.job_id not in apart]
        self.jobs_by_item = group(self.jobs.values(), lambda job: job.item)
        self.jobs_by_name = group(self.jobs.values(), lambda job: job.job)
        self.rows_by_item = group((row for name in queue_tables for row in self.tables[name]), lambda row: row.item)
        self.effects_by_item = group(self.tables["chaos_effect"], lambda row: row.item)
        self.failed_attempts = group(self.tables["rowlock_attempt"], lambda row: row.job_id)
        renewals = sorted(tuple(lease) for each in self.events["renewals"] for lease in each.leases)
        self.exits = {each.worker: each.at for each in self.events["exit"]}
        """When each worker that got SIGTERM had ended."""
        self._renewed_until = {(id, claimed_at): until for id, claimed_at, until in renewals}

        self.executions = {each.id: each for each in self._executions()}
        self.executions_by_item = group(self.executions.values(), lambda each: each.item)
        of_jobs = (each for each in self.executions.values() if each.name not in queue_tables)
        self.executions_by_job = group(of_jobs, lambda each: each.job_id)
        settlements = (each for each in self.events["settled"] if each.name not in queue_tables)
        self.settlements = group(settlements, lambda each: each.job_id)
        self.requeues = group(self.events["requeue"], lambda each: each.item)
        self.cancels = {each.item: each for each in self.events["cancel"]}

        self.requests = list(self._requests())
        self.items = {item.id: item for request in self.requests for item in request.items}
        self.committed_items = [item for item in self.items.values() if item.request.committed]

    @classmethod
    def load(cls, folder: Path) -> History:
        # After the last newline there is nothing, or a line that SIGKILL has cut off.
        lines = (line for path in folder.glob("effects/*.jsonl") for line in path.read_text().split("\n")[:-1])
        return cls([json.loads(line) for line in lines], json.loads((folder / "tables.json").read_text()))

    def _executions(self) -> Iterator[Execution]:
        ends = {end.id: end for end in self.events["end"]}
        for start in self.events["start"]:
            fields = {name: value for name, value in vars(start).items() if name not in {"event", "at"}}
            end = ends.get(start.id, Row(at=None, outcome=None))
            yield Execution(**fields, start=start.at, end=end.at, outcome=end.outcome)

    def _requests(self) -> Iterator[Request]:
        acks = {ack.id: ack for ack in self.events["ack"]}
        commits = {row.request for row in self.tables["chaos_commit"]}
        for logged in self.events["request"]:
            if logged.mode in {"autocommit", "cut"}:  # all or nothing, so one job proves the commit
                stored = any(self.jobs_by_item[item["id"]] for item in logged.items)
            else:
                stored = logged.mode == "commit" and logged.id in commits
            ack = acks.get(logged.id)
            request = Request(logged.id, logged.kind, [], ack, stored or ack is not None, logged.schema, logged.at)
            request.items = [Row(**{**ITEM_DEFAULTS, "script": [], **item}, request=request) for item in logged.items]
            yield request

    def local(self, database_time: float) -> float:
        """Convert a time of the tables to the log's clock."""
        return database_time - self._offset

    def option(self, item: Row, name: str) -> Any:
        """Return an option as the enqueue gave it, or else as the job declares it."""
        given = getattr(item, name, None)
        return self.declared(item.name).get(name) if given is None else given

    def declared(self, job: str) -> dict[str, Any]:
        return self.setup.jobs.get(job, self.setup.defaults)

    def committed_jobs(self, prefix: str = "") -> Iterator[tuple[Row, Row]]:
        """Yield each committed item whose name begins with `prefix`, together with its job."""
        for item in self.committed_items:
            if item.name.startswith(prefix):
                yield from ((item, job) for job in self.jobs_by_item[item.id])

    def span(self, job: Row) -> tuple[float, float]:
        """Return when the job was created, and when it ended."""
        return self.local(job.created_at), self.local(job.finished_at) if job.finished_at else math.inf

    def claims(self, job: Row) -> list[Claim]:
        """Return the job's stored claims, oldest first. Only that of a snooze is missing."""
        rows = (each for each in self.failed_attempts[job.id] if each.started_at is not None)
        found = {each.started_at: (each.attempt, each.worker) for each in rows}
        if job.claimed_at is not None:
            found.setdefault(job.claimed_at, (job.attempt, job.claimed_by))
        return [Claim(self.local(at), *found[at]) for at in sorted(found)]

    def lease_end(self, job: Row, attempt: Row) -> float:
        """Return a time of the database until which an attempt certainly had a lease, unless its worker died."""
        first = attempt.started_at + self.declared(job.job)["lease"]
        return self._renewed_until.get((job.id, attempt.started_at), first)

    def was_rescued(self, attempt: Row) -> bool:
        """Return whether another worker stored this attempt, after its lease had ended."""
        if attempt.outcome == "interrupted":
            return self.local(attempt.ended_at) > self.exits.get(pid_of(attempt.worker), math.inf)
        return attempt.outcome == "lost"

    def was_interrupted(self, job: Row) -> bool:
        """Return whether an attempt of the job lost its lease, or was handed back."""
        return any(each.outcome in {"lost", "interrupted"} for each in self.failed_attempts[job.id])

    def execution_of(self, job: Row, attempt: int, worker: str) -> Execution | None:
        return next((each for each in self.executions_by_job[job.id][::-1] if each.belongs_to(attempt, worker)), None)

    def last_execution(self, job: Row) -> Execution | None:
        """Return the execution of the job's last claim."""
        return self.execution_of(job, job.attempt, job.claimed_by) if job.claimed_by else None

    def successful_execution(self, job: Row) -> Execution | None:
        """Return the execution of a succeeded job's last claim, if its handler returned."""
        found = self.last_execution(job) if job.state == "succeeded" else None
        return found if found and found.returned else None


def _job(row: dict[str, Any]) -> Row:
    arguments = json.loads(row["payload"])
    return Row(**row, arguments=arguments, item=arguments.get("item"))
