"""Answers `celery.control` and `inspect` from Rowlock's tables."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

from celery.app import control
from kombu.utils.functional import maybe_list

from rowlock.adapters import NOTES_QUEUE, current_or_main_schema
from rowlock.celery import transport
from rowlock.celery.revocations import REMEMBER, Revocations
from rowlock.celery.task_jobs import COMMAND
from rowlock.errors import ArgumentError
from rowlock.types import WorkerInfo

MAX_LISTED = 1_000
"""How many waiting tasks `scheduled` and `reserved` list, the newest first."""


class Control(control.Control):
    """Celery's remote control. With a connection to the old broker, it still talks to Celery's workers."""

    def __init__(self, app: Any, revocations: Callable[[], Revocations]) -> None:
        super().__init__(app)
        self._revocations = revocations
        self.mailbox.producer_pool = None  # it leads to Rowlock, but a Celery worker must reply on its own broker

    def broadcast(  # pyright: ignore[reportIncompatibleMethodOverride]  # Celery passes the others by name
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: Any = None,
        connection: Any = None,
        reply: bool = False,
        **options: Any,
    ) -> Any:
        """Carry out a command. With `reply`, return a list with `{name: answer}` for each live worker."""
        if connection is not None and connection.transport.driver_type != transport.NAME:
            return super().broadcast(command, arguments, destination, connection, reply, **options)
        with current_or_main_schema():  # Celery's command line can't name a schema
            answer = self._answer(command, arguments or {})
            if not reply:
                return None
            meant = maybe_list(destination)
            replies = [{each.node: answer(each)} for each in self._workers() if not meant or each.node in meant]
        if callback := options.get("callback"):
            for each in replies:
                callback(each)
        return replies

    def _answer(self, command: str, arguments: dict[str, Any]) -> Callable[[WorkerInfo], object]:
        """Carry out a command once for all workers. Return a function that gives a worker's reply."""
        revocations = self._revocations()
        signal = _terminating_signal(command, arguments)
        match command:
            case "revoke" | "terminate":
                revocations.revoke(filter(None, _values(arguments["task_id"], "a task's id")), signal=signal)
                return lambda _: {"ok": f"tasks {arguments['task_id']} flagged as revoked"}
            case "revoke_by_stamped_headers":
                stamps = {name: _values(given, f"the stamp {name!r}") for name, given in arguments["headers"].items()}
                revocations.revoke_stamps(stamps, signal=signal)
                rest = ", but not terminated" if signal is None else ""
                return lambda _: {"ok": f"headers {arguments['headers']} flagged as revoked{rest}"}
            case _:
                return self._inspection(command, revocations)

    def _inspection(self, command: str, revocations: Revocations) -> Callable[[WorkerInfo], object]:
        """Return a function that gives a worker's reply to a read-only command. Raises `ArgumentError` for others."""
        match command:
            case "ping":
                return lambda _: {"ok": "pong"}
            case "revoked":
                return lambda _: [each.key for each in revocations.records(job=REMEMBER, state="pending")]
            case "active":
                return lambda worker: list(self._tasks(worker, state="running", worker=worker.name))
            case "reserved":
                return lambda worker: list(self._waiting(worker, "due"))
            case "scheduled":
                return lambda worker: [
                    {"eta": task["eta"], "priority": task["delivery_info"]["priority"], "request": task}
                    for task in self._waiting(worker, "scheduled")
                ]
            case "registered":
                revocations.jobs.app.load()
                return lambda _: sorted(
                    name for name in revocations.jobs.celery.tasks if not name.startswith("celery.")
                )
            case "active_queues":
                return lambda worker: [{"name": name, "routing_key": name} for name in worker.queues]
            case "stats":
                return lambda worker: {"pool": {"max-concurrency": max(worker.queues.values())}, "total": {}}
            case _:
                raise ArgumentError(
                    f"Rowlock's workers don't answer Celery's command {command!r}. Use ping, active, scheduled, "
                    "reserved, registered, active_queues, revoke or purge, or see `rowlock --help`."
                )

    def _workers(self) -> list[WorkerInfo]:
        """Return the live workers. The newest gets a shared name, because a killed worker seems alive for a while."""
        by_node: dict[str | None, WorkerInfo] = {}
        for each in sorted(self._revocations().jobs.app.workers.list(), key=lambda each: each.started_at)[::-1]:
            if each.is_alive and each.command == COMMAND:
                node = each.name if each.node in by_node else each.node
                queues = {name: slots for name, slots in each.queues.items() if name != NOTES_QUEUE}
                by_node[node] = replace(each, node=node, queues=queues)
        return list(by_node.values())

    def _waiting(self, worker: WorkerInfo, phase: str) -> Iterator[dict[str, Any]]:
        """Yield waiting tasks. They belong to no worker, so the first one that serves a queue reports them."""
        workers = self._workers()
        for queue in worker.queues:
            if next((each.name for each in workers if queue in each.queues), None) == worker.name:
                yield from self._tasks(worker, state=phase, queue=queue)

    def _tasks(self, of: WorkerInfo, /, **filter: Any) -> Iterator[dict[str, Any]]:
        revocations = self._revocations()
        for record in islice(revocations.records(**filter), MAX_LISTED):
            if stored := revocations.stored(record):
                headers = stored.message["headers"]
                is_running = record.state == "running"
                yield {
                    "id": headers["id"],
                    "name": headers.get("shadow", record.job),
                    "type": record.job,
                    "args": stored.args,
                    "kwargs": stored.kwargs,
                    "hostname": of.node,
                    "eta": record.run_at and record.run_at.isoformat(),
                    "time_start": record.claimed_at.timestamp() if is_running and record.claimed_at else None,
                    "acknowledged": is_running,
                    "delivery_info": {
                        "exchange": "",
                        "routing_key": record.queue,
                        "priority": stored.message["properties"].get("priority", 0),
                        "redelivered": record.attempt > 1,
                    },
                    "worker_pid": None,
                }


def _values(given: object, what: str) -> list[Any]:
    """Return the one value or the several that select the tasks to revoke. Raises `ArgumentError` for a None."""
    values = [None] if given is None else list(maybe_list(given) or ())
    if None in values:
        raise ArgumentError(f"Nothing was revoked, because {what} is None. Pass a value, or leave it out.")
    return values


def _terminating_signal(command: str, arguments: dict[str, Any]) -> str | int | None:
    """Return the name or number of the signal for running tasks, or None if the command lets them finish."""
    if not (arguments.get("terminate") or command == "terminate"):
        return None
    signal = arguments.get("signal") or "TERM"
    if isinstance(signal, str):
        return signal
    return int(signal)  # it may be a member of `signal.Signals`
