"""Enqueues as a web application would. It logs each request before sending it, and then the reply."""

import itertools
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any

import sqlalchemy as sa

from chaos import tables, workload
from chaos.config import Config
from chaos.effects import EffectsLog
from chaos.pace import Pace
from chaos.targets import create_engine
from rowlock import Call, Enqueued, RowlockError

ERRORS = (RowlockError, sa.exc.SQLAlchemyError)
MODES = {"commit": 12, "rollback": 1, "savepoint-rollback": 1, "autocommit": 6}
"""How a request ends, with its weight."""

_cut = threading.local()


@dataclass
class Item:
    """A job or a row. `name` is the declared job or the queue table, and `options` go to `using`."""

    id: str
    name: str
    arguments: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)


Request = tuple[str, list[Item]]
"""A kind, which is "jobs", "rows" or "batch", and its items."""


class Abandon(Exception):
    """Leaves the block of a batch."""


def is_second_insert(statement: str) -> bool:
    """Return whether the mode "cut" ends the connection before this statement."""
    if not getattr(_cut, "inserts_left", 0) or not statement.lstrip().startswith(("INSERT INTO", "WITH")):
        return False
    _cut.inserts_left -= "rowlock_" in statement
    return not _cut.inserts_left


class Client:
    """An application with its connections, which several producers share."""

    def __init__(self, config: Config, cleanup: ExitStack) -> None:
        self.config = config
        self.app = cleanup.enter_context(closing(workload.create_app(config)))
        self.engine = create_engine(config.url)
        cleanup.callback(self.engine.dispose)


class Producer:
    """One thread of a client. `release` returns the newest release."""

    def __init__(
        self, name: str, client: Client, log: EffectsLog, seed: int, release: Callable[[], int], pace: Pace
    ) -> None:
        self.name, self.log, self.release, self.pace = name, log, release, pace
        self.config, self.app, self.engine = client.config, client.app, client.engine
        self.random = Random(f"{seed} {name}")
        self.ids = (f"{name}-{number}" for number in itertools.count())
        self.jobs = 0
        """How many jobs certainly exist. Rows of queue tables, and jobs with keys, don't count."""
        self.rounds = 0

    def run(
        self,
        sources: Sequence[Callable[[Producer], Iterable[Request]]],
        rate: Callable[[], float],
        has_room: Callable[[], bool],
        stop: threading.Event,
    ) -> None:
        """Send each source's requests again and again: at most `rate()` items a second, and only while `has_room`."""
        while True:
            requests = [request for source in sources for request in source(self)]
            self.random.shuffle(requests)
            for kind, items in requests:
                while not has_room() and not stop.wait(0.1):
                    pass
                if stop.wait(len(items) / rate()):
                    return
                self.pace.wait()
                with self.app.in_schema(schema := self._schema(items[0].name)):
                    self.send(items, kind, self._mode(kind, items), schema)
            self.rounds += 1

    def _schema(self, job: str) -> str | None:
        """Choose among the target's schemas. Jobs that share a key, a lock or a limit always get the same."""
        group = job.partition(".")[0]
        is_independent = group in {"plain", "result", "transactional"}
        schemas = self.app.schemas
        return (self.random if is_independent else Random(group)).choice([None, *schemas]) if schemas else None

    def _mode(self, kind: str, items: list[Item]) -> str:
        """Choose a mode. "cut" is an autocommit whose connection ends at its second INSERT."""
        modes = dict(MODES)
        if kind == "rows":
            del modes["autocommit"]
        elif len({item.name for item in items}) > 1 and not any("key" in item.options for item in items):
            modes["cut"] = 1
        if kind == "batch":
            modes["abandon"] = 2
        return self.random.choices(list(modes), list(modes.values()))[0]

    def item(self, name: str, options: dict[str, Any] | None = None, **arguments: Any) -> Item:
        if "script" in arguments:
            arguments["script"] = tuple(arguments["script"])
        return Item(next(self.ids), name, arguments, options or {})

    def send(self, items: list[Item], kind: str = "jobs", mode: str = "commit", schema: str | None = None) -> list[int]:
        """Send one request. Return the ids of its jobs, or nothing unless it has certainly committed."""
        request = next(self.ids)
        logged = [{"id": item.id, "name": item.name, **item.arguments, **item.options} for item in items]
        self.log.write("request", id=request, kind=kind, mode=mode, schema=schema, items=logged)
        _cut.inserts_left = 2 if mode == "cut" else 0
        try:
            alone = mode in {"autocommit", "cut"}
            answers = self._write(kind, mode, items, None) if alone else self._transact(request, mode, kind, items)
        except ERRORS as error:
            self.log.write("error", id=request, error=f"{type(error).__name__}: {error}"[:300])
            return []
        finally:
            _cut.inserts_left = 0
        if not (alone or mode == "commit"):
            return []
        ids = [each.id for each in answers]
        self.log.write("ack", id=request, job_ids=ids, created=[each.created for each in answers])
        self.jobs += sum(kind != "rows" and "key" not in item.options for item in items)
        return ids

    def _transact(self, request: str, mode: str, kind: str, items: list[Item]) -> list[Enqueued]:
        with self.engine.connect() as connection:
            connection.execute(tables.commits.insert(), {"request": request})
            savepoint = connection.begin_nested() if mode == "savepoint-rollback" else None
            answers = self._write(kind, mode, items, connection)
            if savepoint:
                savepoint.rollback()
            if mode == "rollback":
                connection.rollback()
            else:
                connection.commit()
        return answers

    def _write(self, kind: str, mode: str, items: list[Item], connection: sa.Connection | None) -> list[Enqueued]:
        if kind == "jobs":
            return self._enqueue(items, connection)
        if kind == "batch":
            callback, *members = items
            children = {item.arguments.get("child") for item in members}  # a member's handler enqueues these
            with suppress(Abandon), self.app.batch(then=self._call(callback), connection=connection) as batch:
                self.app.enqueue_many([self._call(item, batch=batch) for item in members if item.id not in children])
                if mode == "abandon":
                    raise Abandon
            return []
        assert connection
        for item in items:
            row = {"item": item.id, **item.arguments, **_with_datetime(item.options)}
            connection.execute(tables.metadata.tables[item.name].insert(), row)
        return []

    def _enqueue(self, items: list[Item], connection: sa.Connection | None) -> list[Enqueued]:
        if len(items) > 1:
            return self.app.enqueue_many(map(self._call, items), connection=connection)
        [item] = items
        using = partial(self.app.declared_jobs[item.name].using, **_with_datetime(item.options))
        if connection is not None and self.random.random() < 0.5:
            with self.app.bind(connection):
                return [using().enqueue(item=item.id, **item.arguments)]
        return [using(connection=connection).enqueue(item=item.id, **item.arguments)]

    def _call(self, item: Item, **options: Any) -> Call:
        job = self.app.declared_jobs[item.name]
        return job.using(**_with_datetime(item.options), **options).prepare(item=item.id, **item.arguments)


def _with_datetime(options: dict[str, Any]) -> dict[str, Any]:
    """Convert `run_at`, which the log has in seconds since 1970."""
    return options | ({"run_at": datetime.fromtimestamp(options["run_at"], UTC)} if "run_at" in options else {})
