"""Enqueues the workload as a web application would. It logs each request before sending it, and then the reply."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import sqlalchemy as sa

from chaos import workload
from chaos.effects import EffectsLog
from chaos.targets import create_engine
from rowlock import Call, RowlockError


@dataclass
class Item:
    """A job or a row. `name` is the declared job or the queue table, and `options` go to `using`."""

    id: str
    name: str
    arguments: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)


class Producer:
    """One client. `release` returns the newest release."""

    def __init__(self, name: str, config: workload.Config, log: EffectsLog, seed: int, release: Callable[[], int]):
        self.name, self._config, self._log, self._release = name, config, log, release
        self._random = Random(f"{seed} {name}")
        self._ids = (f"{name}-{number}" for number in itertools.count())
        self._app = workload.create_app(config)
        self._engine = create_engine(config.url)
        self.jobs = 0
        """How many jobs certainly exist. Rows of queue tables, and jobs with keys, don't count."""

    def run(self, rate: float, has_room: Callable[[], bool], stop: threading.Event) -> None:
        """Enqueue at most `rate` jobs a second while `has_room`, until `stop` is set."""
        for cycle in itertools.count():
            requests = list(self._requests(cycle))
            self._random.shuffle(requests)
            for kind, items in requests:
                while not has_room() and not stop.wait(0.1):
                    pass
                if stop.wait(len(items) / rate):
                    self._app.close()
                    self._engine.dispose()
                    return
                with self._app.in_schema(schema := self._schema(items[0].name)):
                    self._send(kind, items, schema)

    def _schema(self, job: str) -> str | None:
        """Choose among the target's schemas. Jobs that share a key, a lock or a limit always get the same."""
        group = job.partition(".")[0]
        is_independent = group in {"plain", "result", "transactional"}
        schemas = self._app.schemas
        return (self._random if is_independent else Random(group)).choice([None, *schemas]) if schemas else None

    def _requests(self, cycle: int) -> Iterator[tuple[str, list[Item]]]:
        """Yield one request of each kind."""
        random = self._random
        for _ in range(4):
            names = [f"plain.{random.randrange(workload.PLAIN_JOBS)}" for _ in range(4)]
            yield "jobs", [self._item(name) for name in names for _ in range(100)]
        yield "jobs", self._timed(["transactional.thread", "transactional.async"], 6, self._config.transaction_seconds)
        yield "jobs", self._timed(["result.thread", "result.async"], 12, 1)
        yield "jobs", self._timed(["result.thread", "result.async", "single_attempt"], 1, 1.5 * workload.LEASE)
        yield "jobs", self._timed(["result.process"], 3, 0.2)
        yield "jobs", self._timed(["lock.thread", "lock.async"], 4, 0.3, accounts=3)
        yield "jobs", self._timed([f"limit.{random.choice(list(workload.LIMITS))}"], 10, 0.5, accounts=2)
        yield "jobs", [self._item("changing"), self._item(workload.declare_release(self._app, self._release()))]
        yield "jobs", [self._item("plain.0", {"delay": random.uniform(0, 2), "priority": 1})]
        for _ in range(2):
            yield "jobs", [self._item("keyed", {"key": f"key-{n}"}, seconds=0.2) for n in random.sample(range(5), 2)]
        # With this priority, the job overtakes the backlog, so that later enqueues also meet it while it runs.
        debounce = {"key": f"{self.name}-{cycle}", "debounce": 0.3, "debounce_max": 1, "priority": 1}
        for _ in range(4):
            yield "jobs", [self._item("debounced", debounce, seconds=0.7)]
        yield "rows", [self._item(name, account=random.randrange(2)) for name in self._config.queue_tables * 3]
        child = self._item("result.async")
        members = [*self._timed(["result.async"], 3, 0.3), self._item("transactional.parent", child=child.id)]
        if cycle % 4 == 0:
            members.append(self._item("rejected"))
        yield "batch", [self._item("transactional.callback"), child, *members]

    def _item(self, name: str, options: dict[str, Any] | None = None, **arguments: Any) -> Item:
        return Item(next(self._ids), name, arguments, options or {})

    def _timed(self, names: list[str], each: int, max_seconds: float, accounts: int = 0) -> list[Item]:
        """Return jobs that take some time. A few fail their first attempt."""
        random, items = self._random, []
        for name in sorted(names * each):
            account = {"account": random.randrange(accounts)} if accounts else {}
            seconds = round(random.uniform(0, max_seconds), 3)
            items.append(self._item(name, seconds=seconds, fail=random.random() < 0.03, **account))
        return items

    def _send(self, kind: str, items: list[Item], schema: str | None) -> None:
        request = next(self._ids)
        modes = {"commit": 12, "rollback": 1, "savepoint-rollback": 1, "autocommit": 0 if kind == "rows" else 6}
        [mode] = self._random.choices(list(modes), list(modes.values()))
        logged = [{"id": item.id, "name": item.name, **item.arguments, **item.options} for item in items]
        self._log.write("request", id=request, kind=kind, mode=mode, schema=schema, items=logged)
        try:
            ids = self._write(kind, items, None) if mode == "autocommit" else self._transact(request, mode, kind, items)
        except (RowlockError, sa.exc.SQLAlchemyError) as error:
            self._log.write("error", id=request, error=f"{type(error).__name__}: {error}"[:300])
            return
        if mode in {"commit", "autocommit"}:
            self._log.write("ack", id=request, job_ids=ids)
            self.jobs += sum(kind != "rows" and "key" not in item.options for item in items)

    def _transact(self, request: str, mode: str, kind: str, items: list[Item]) -> list[int]:
        with self._engine.connect() as connection:
            connection.execute(workload.commits.insert(), {"request": request})
            savepoint = connection.begin_nested() if mode == "savepoint-rollback" else None
            ids = self._write(kind, items, connection)
            if savepoint:
                savepoint.rollback()
            if mode == "rollback":
                connection.rollback()
            else:
                connection.commit()
        return ids

    def _write(self, kind: str, items: list[Item], connection: sa.Connection | None) -> list[int]:
        if kind == "jobs":
            return [each.id for each in self._app.enqueue_many(map(self._call, items), connection=connection)]
        if kind == "batch":
            callback, _child, *members = items  # a member's handler enqueues the child
            with self._app.batch(then=self._call(callback), connection=connection) as batch:
                self._app.enqueue_many([self._call(item, batch=batch) for item in members])
            return []
        assert connection
        for name in self._config.queue_tables:
            rows = [{"item": item.id, **item.arguments} for item in items if item.name == name]
            connection.execute(workload.metadata.tables[name].insert(), rows)
        return []

    def _call(self, item: Item, **options: Any) -> Call:
        job = self._app.declared_jobs[item.name]
        return job.using(**item.options, **options).prepare(item=item.id, **item.arguments)
