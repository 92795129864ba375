"""The kombu transport that Celery publishes to. It has no consumers, because Rowlock's worker runs the tasks."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from amqp.protocol import queue_declare_ok_t
from kombu.transport import TRANSPORT_ALIASES, virtual

from rowlock import State
from rowlock.celery.message import TaskMessage
from rowlock.celery.publisher import Publisher
from rowlock.errors import EnqueueValueError

NAME = "rowlock"
_PAGE = 1_000
TRANSPORT_ALIASES[NAME] = f"{__name__}:Transport"


def install(celery: Any, publisher: Callable[[], Publisher]) -> None:
    """Send all that `celery` publishes to Rowlock. A Celery worker still reads the old broker, and so empties it."""
    original, per_thread = celery.connection_for_write, threading.local()

    def connection_for_write(url: str | None = None, **options: Any) -> Any:
        if url not in (None, celery.conf.broker_write_url):
            return original(url, **options)
        return celery.amqp.Connection(f"{NAME}://localhost", transport_options={"publisher": publisher})

    def producer_or_acquire(producer: Any = None, **_options: Any) -> AbstractContextManager[Any]:
        # Celery's pool would block the 11th sender, although the ten others may be waiting for its transaction.
        if producer is None and not hasattr(per_thread, "producer"):
            per_thread.producer = celery.amqp.Producer(connection_for_write(), auto_declare=False)
        return nullcontext(producer or per_thread.producer)

    celery.connection_for_write = connection_for_write
    celery.producer_or_acquire = producer_or_acquire
    # Forget the pools that lead to the old broker.
    celery._pool = None  # noqa: SLF001
    if "amqp" in vars(celery):
        celery.amqp._producer_pool = None  # noqa: SLF001


class Channel(virtual.Channel):
    """A channel that enqueues, counts and purges."""

    @property
    def _publisher(self) -> Publisher:
        return self.connection.client.transport_options["publisher"]()

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_options: Any) -> None:
        """Enqueue a task. Drop Celery's monitoring events, which nobody could receive."""
        if exchange != self._publisher.jobs.celery.conf.event_exchange:
            self._publisher.publish(TaskMessage.of(self._queue_of(exchange, routing_key), message))

    def queue_declare(self, queue: str | None = None, passive: bool = False, **_options: Any) -> Any:
        """Return the queue's length if `passive`. A queue needs no declaration."""
        return queue_declare_ok_t(queue, self._length(queue) if passive else 0, 0)

    def basic_consume(self, queue: str, *_args: Any, **_options: Any) -> None:
        """Refuse a consumer."""
        raise EnqueueValueError(f"kombu can't consume the queue {queue!r} from Rowlock; start `rowlock run` instead")

    def _length(self, queue: str | None) -> int:
        waiting = self._publisher.jobs.app.jobs.counts(states=[State.PENDING])
        return sum(each.count for each in waiting if each.queue == queue)

    def _purge(self, queue: str) -> int:
        """Cancel the queue's waiting tasks. Plain jobs in it stay."""
        jobs = self._publisher.jobs
        jobs.app.load()
        # Each name costs a few transactions, and an application can have hundreds.
        waiting = jobs.app.jobs.list(state="pending", queue=queue, limit=_PAGE)
        candidates = {each.job for each in waiting.items} if waiting.next is None else set(jobs.app.declared_jobs)
        names = sorted(name for name in candidates if name in jobs)
        return sum(jobs.app.jobs.cancel(state="pending", queue=queue, job=name, by="celery").count for name in names)

    def _queue_of(self, exchange: str, routing_key: str) -> str:
        if not exchange:
            return routing_key
        for queue in list(self._publisher.jobs.celery.amqp.queues.values()):
            queue(self).declare()
        found = set(self._lookup(exchange, routing_key))
        if len(found) != 1:
            raise EnqueueValueError(
                f"the exchange {exchange!r} routes the key {routing_key!r} to {len(found)} queues, and a job needs "
                f"exactly one; pass queue=, or change task_queues"
            )
        return str(found.pop())


class Transport(virtual.Transport):
    """The transport of the URL rowlock://."""

    Channel = Channel
    driver_type = driver_name = NAME
