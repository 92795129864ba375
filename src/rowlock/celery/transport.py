"""The kombu transport that Celery publishes to, and that its worker consumes from."""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, NoReturn

from amqp.protocol import queue_declare_ok_t
from celery import signals
from kombu.transport import TRANSPORT_ALIASES, virtual

from rowlock import State
from rowlock.adapters import current_or_main_schema
from rowlock.celery.events import EventBroker
from rowlock.celery.message import TaskMessage
from rowlock.celery.publisher import Publisher
from rowlock.celery.sidecar import WATCH_S
from rowlock.celery.tracing import TaskOutcome, remember_exception
from rowlock.errors import ArgumentError, NotMigrated

NAME = "rowlock"
_POLL_S = 0.05
_PAGE = 1_000


def install(celery: Any, adapter: Callable[[], Any], event_broker: str | None) -> None:
    """Make Rowlock the broker of `celery`. A connection for reading with an explicit URL still reaches that URL."""
    TRANSPORT_ALIASES[NAME] = f"{__name__}:Transport"
    signals.task_failure.connect(remember_exception, weak=False)
    for_write = celery.connection_for_write
    for_read = celery.connection_for_read
    per_thread = threading.local()
    events = None if event_broker is None else EventBroker(celery, event_broker)

    def connect() -> Any:
        return celery.amqp.Connection(f"{NAME}://localhost", transport_options={"adapter": adapter, "events": events})

    def connection_for_write(url: str | None = None, **options: Any) -> Any:
        return connect() if url in (None, celery.conf.broker_write_url) else for_write(url, **options)

    def connection_for_read(url: str | None = None, **options: Any) -> Any:
        return connect() if url is None else for_read(url, **options)

    def producer_or_acquire(producer: Any = None, **_options: Any) -> AbstractContextManager[Any]:
        # Celery's pool would block the 11th sender, although the ten others may be waiting for its transaction.
        if producer is None and not hasattr(per_thread, "producer"):
            per_thread.producer = celery.amqp.Producer(connection_for_write(), auto_declare=False)
            declare = cache(per_thread.producer.maybe_declare)  # kombu copies the queue before it checks its cache
            per_thread.producer.maybe_declare = lambda entity, **_retry: declare(entity)
        return nullcontext(producer or per_thread.producer)

    celery.connection_for_write = connection_for_write
    celery.connection_for_read = connection_for_read
    celery.producer_or_acquire = producer_or_acquire
    # Forget the pools that lead to the old broker.
    celery._pool = None  # noqa: SLF001
    if "amqp" in vars(celery):
        celery.amqp._producer_pool = None  # noqa: SLF001


class Channel(virtual.Channel):
    """A channel that enqueues, consumes, counts and purges."""

    @property
    def _publisher(self) -> Publisher:
        return self.connection.adapter.publisher

    @property
    def client(self) -> NoReturn:
        """Refuse access to the Redis client, which applications use to read a queue's length."""
        raise AttributeError(
            "Rowlock is Celery's broker, so the channel has no Redis client. To get a queue's length, "
            "use channel.queue_declare(name, passive=True).message_count."
        )

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_options: Any) -> None:
        """Enqueue a task. Pass a monitoring event on to the broker for events, or drop it."""
        if exchange != self._publisher.jobs.celery.conf.event_exchange:
            self._publisher.publish(TaskMessage.of(self._queue_of(exchange, routing_key), message))
        elif events := self.connection.client.transport_options["events"]:
            events.publish(message, routing_key)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **_options: Any) -> Any:
        """Return the queue's length if `passive`. A queue needs no declaration."""
        return queue_declare_ok_t(queue, self._length(queue) if passive else 0, 0)

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_options: Any) -> None:
        """Pass a queue's tasks to `callback`. Only `celery worker` can consume."""
        bootstep = self.connection.adapter.bootstep
        if bootstep is None or not bootstep.consume(
            queue, lambda message: callback(self.Message(message, channel=self))
        ):
            raise ArgumentError(
                f"The queue {queue!r} can't be consumed here. Only `celery worker` consumes from Rowlock, so pass the "
                "queue to it with -Q. To read events, pass their broker with --broker and leave out -A."
            )
        self._tag_to_queue[consumer_tag] = queue

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop consuming a queue."""
        if (bootstep := self.connection.adapter.bootstep) and (queue := self._tag_to_queue.pop(consumer_tag, None)):
            bootstep.cancel(queue)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Finish the job of a task that the worker has discarded, for example because it has expired."""
        if bootstep := self.connection.adapter.bootstep:
            bootstep.discard(delivery_tag, TaskOutcome("discarded"))

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """End the job of a task that the worker can't start."""
        if bootstep := self.connection.adapter.bootstep:
            reason = "Celery's worker rejected the message, and its log says why"
            bootstep.discard(delivery_tag, TaskOutcome("postponed" if requeue else "rejected", reason))

    def _length(self, queue: str | None) -> int:
        try:
            waiting = self._publisher.jobs.app.jobs.counts(states=[State.PENDING])
        except NotMigrated:  # a system check of Django can ask before `migrate` runs
            return 0
        return sum(each.count for each in waiting if each.queue == queue)

    def _purge(self, queue: str) -> int:
        """Cancel the queue's waiting tasks. Plain jobs in it stay."""
        jobs = self._publisher.jobs
        jobs.app.load()
        # Each name costs a few transactions, and an application can have hundreds.
        waiting = jobs.app.jobs.list(state="pending", queue=queue, limit=_PAGE)
        candidates = {each.job for each in waiting.items} if waiting.next is None else set(jobs.app.declared_jobs)
        names = sorted(name for name in candidates if name in jobs)
        with current_or_main_schema():
            return sum(jobs.app.jobs.cancel(state="pending", queue=queue, job=job, by="celery").count for job in names)

    def _queue_of(self, exchange: str, routing_key: str) -> str:
        if not exchange:
            return routing_key
        for queue in list(self._publisher.jobs.celery.amqp.queues.values()):
            queue(self).declare()
        queues = set(self._lookup(exchange, routing_key))
        if len(queues) != 1:
            raise ArgumentError(
                f"The exchange {exchange!r} routes the key {routing_key!r} to {len(queues)} queues, but a job needs "
                "exactly one. Pass queue=, or change task_queues."
            )
        return str(queues.pop())


class Transport(virtual.Transport):
    """The transport of the URL rowlock://."""

    Channel = Channel
    driver_type = driver_name = NAME
    implements = virtual.Transport.implements.extend(asynchronous=True)

    @property
    def adapter(self) -> Any:
        """The adapter of the Celery application."""
        return self.client.transport_options["adapter"]()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Let the worker's event loop receive the sidecar's messages."""
        bootstep = self.adapter.bootstep
        loop.add_reader(bootstep.fileno(), bootstep.receive)
        loop.call_repeatedly(WATCH_S, bootstep.watch)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Receive the sidecar's next message, in a worker without an event loop."""
        self.adapter.bootstep.watch()
        self.adapter.bootstep.receive(_POLL_S)
