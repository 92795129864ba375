"""Adjusts Celery's result backend. Results stay where the application keeps them today."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from celery.backends.base import Backend
from kombu.utils import json

from rowlock.celery.message import TaskMessage
from rowlock.celery.publisher import Publisher, raise_if_unsent
from rowlock.celery.task_jobs import DAY_S
from rowlock.errors import DatabaseUnavailable, TransactionMisuse


def install(celery: Any, publisher: Callable[[], Publisher]) -> None:
    """Adjust the backends that `celery` creates from now on, one for each thread."""
    create = celery._get_backend  # noqa: SLF001

    def get_backend() -> Any:
        backend = create()
        for name in ("wait_for_pending", "iter_native"):
            setattr(backend, name, partial(_wait, getattr(backend, name), publisher))
        backend.mark_as_done = partial(_mark_as_done, backend.mark_as_done)
        modules = [cls.__module__ for cls in type(backend).__mro__]
        if any(name.startswith("django_celery_results.") for name in modules):
            _poll_chords(backend)
        elif "celery.backends.redis" in modules:
            backend.on_chord_part_return = partial(_count_in_redis, backend, backend.on_chord_part_return, publisher)
        return backend

    celery._get_backend = get_backend  # noqa: SLF001


def _mark_as_done(mark_as_done: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Store a success only if no follow-up is lost. After a crash, the next attempt takes it as proof of that."""
    raise_if_unsent()
    return mark_as_done(*args, **kwargs)


def _wait(wait: Callable[..., Any], publisher: Callable[[], Publisher], result: Any, *args: Any, **kwargs: Any) -> Any:
    with suppress(DatabaseUnavailable):  # the wait itself needs only the result backend
        for task in _tasks_of(result):
            if publisher().uncommitted(task.id) and not task.ready():
                raise TransactionMisuse(
                    f"Task {task.id} was enqueued in a transaction that hasn't committed, so no worker can run it, and "
                    "this wait would never end. Commit first, or send the task with apply_async(detached=True)."
                )
    return wait(result, *args, **kwargs)


def _tasks_of(result: Any) -> Iterator[Any]:
    """Yield the results that this one depends on. The members of a group are sent together, so its last one will do."""
    while result is not None:
        if (members := getattr(result, "results", None)) is None:
            yield result
        elif members:
            yield from _tasks_of(members[-1])
        result = getattr(result, "parent", None)


def _count_in_redis(
    backend: Any, count: Callable[..., Any], publisher: Callable[[], Publisher], request: Any, *args: Any, **kwargs: Any
) -> Any:
    """Count a chord's member. If it is the last one, keep the chord's body in Redis until it is stored.

    Celery deletes the chord from Redis even if its body couldn't be stored. So after an outage or a crash, the member's
    next attempt would send nothing, and succeed.
    """
    sender = publisher().sender
    client = backend.client
    if sender is None or sender.keep is not None:
        return count(request, *args, **kwargs)
    key = backend.get_key_for_group(f"{request.group}.{sender.task_id}", ".unsent")
    sender.keep = lambda each: client.pipeline().hset(key, each.id, json.dumps(each)).expire(key, DAY_S).execute()
    try:
        counted = count(request, *args, **kwargs)
    finally:
        sender.keep = None
    for each in (unsent := client.hvals(key)):
        publisher().send_on_behalf(sender, TaskMessage(*json.loads(each)))
    if unsent and sender.deferred is None:
        client.delete(key)
    return counted


def _poll_chords(backend: Any) -> None:
    """Let django-celery-results finish chords by polling, as Celery's own database backend does.

    Its counter drops twice for a task that runs again after a crash, and the chord then never finishes. Chords that
    began with a counter, before the move to Rowlock, keep it.
    """
    from django_celery_results.models import ChordCounter  # noqa: PLC0415 - fails unless its app is installed

    counter: Any = ChordCounter
    count = backend.on_chord_part_return

    def on_chord_part_return(request: Any, *args: Any, **kwargs: Any) -> None:
        if counter.objects.filter(group_id=request.group).exists():
            count(request, *args, **kwargs)

    backend.apply_chord = partial(Backend.apply_chord, backend)
    backend.on_chord_part_return = on_chord_part_return
