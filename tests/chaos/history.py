"""The evidence of a run: its effects log and its tables, indexed for the checker. Standard library only.

There are two clocks, and no rule compares one with the other. The log has the monotonic clock of the workers' machine,
and the tables have the database's clock.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace as Row
from typing import Any, TypeVar

T = TypeVar("T")


def group(values: Iterable[T], key: Callable[[T], Any]) -> defaultdict[Any, list[T]]:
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
    returned: bool
    schema: str | None = None
    run_at: float | None = None
    counts: dict[str, int] | None = None

    def belongs_to(self, attempt: int, worker_name: str) -> bool:
        """Return whether the tables mean this execution's claim. They name a worker `host:pid-random`."""
        return self.attempt == attempt and f":{self.worker}-" in worker_name


class History:
    """Everything that is known about a finished run."""

    def __init__(self, events: list[dict[str, Any]], tables: dict[str, list[dict[str, Any]]]) -> None:
        self.events = group((Row(**each) for each in sorted(events, key=lambda e: e["at"])), lambda e: e.event)
        self.tables = {name: [Row(**row) for row in rows] for name, rows in tables.items()}
        [self.setup], [self.drain] = self.events["setup"], self.events["drain"]
        queue_tables = self.setup.queue_tables

        rows = sorted(tables["rowlock_job"], key=lambda row: row["id"])
        self.jobs = {row["id"]: Row(**row, item=json.loads(row["payload"]).get("item")) for row in rows}
        self.jobs_by_item = group(self.jobs.values(), lambda job: job.item)
        self.jobs_by_name = group(self.jobs.values(), lambda job: job.job)
        self.rows_by_item = group((row for name in queue_tables for row in self.tables[name]), lambda row: row.item)
        self.effects_by_item = group(self.tables["chaos_effect"], lambda row: row.item)
        self.failed_attempts = group(self.tables["rowlock_attempt"], lambda row: row.job_id)
        self.results = {row.job_id: json.loads(row.value) for row in self.tables["rowlock_result"]}

        self.executions = {each.id: each for each in self._executions()}
        self.executions_by_item = group(self.executions.values(), lambda each: each.item)
        of_jobs = (each for each in self.executions.values() if each.name not in queue_tables)
        self.executions_by_job = group(of_jobs, lambda each: each.job_id)
        self.requests = list(self._requests())
        self.committed_items = [item for request in self.requests if request.committed for item in request.items]

    @classmethod
    def load(cls, folder: Path) -> History:
        # After the last newline there is nothing, or a line that SIGKILL has cut off.
        lines = (line for path in folder.glob("effects/*.jsonl") for line in path.read_text().split("\n")[:-1])
        return cls([json.loads(line) for line in lines], json.loads((folder / "tables.json").read_text()))

    def _executions(self) -> Iterator[Execution]:
        ends = {end.id: end for end in self.events["end"]}
        for start in self.events["start"]:
            fields = {name: value for name, value in vars(start).items() if name not in {"event", "at"}}
            end = ends.get(start.id, Row(at=None, returned=False))
            yield Execution(**fields, start=start.at, end=end.at, returned=end.returned)

    def _requests(self) -> Iterator[Request]:
        acks = {ack.id: ack for ack in self.events["ack"]}
        commits = {row.request for row in self.tables["chaos_commit"]}
        for request in self.events["request"]:
            items = [Row(**{"key": None, "delay": None, **item}) for item in request.items]
            if request.mode == "autocommit":  # all or nothing, so one job proves the commit
                stored = any(self.jobs_by_item[item.id] for item in items)
            else:
                stored = request.mode == "commit" and request.id in commits
            ack, schema = acks.get(request.id), getattr(request, "schema", None)
            yield Request(request.id, request.kind, items, ack, stored or ack is not None, schema)

    def execution_of(self, job: Row, attempt: int, worker: str) -> Execution | None:
        return next((each for each in self.executions_by_job[job.id][::-1] if each.belongs_to(attempt, worker)), None)

    def successful_execution(self, job: Row) -> Execution | None:
        """Return the execution of a succeeded job's last claim, if its handler returned."""
        found = self.execution_of(job, job.attempt, job.claimed_by) if job.state == "succeeded" else None
        return found if found and found.returned else None
