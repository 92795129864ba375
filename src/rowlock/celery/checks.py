"""Refuses the Celery versions and the configurations that can't work with Rowlock."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import celery as celery_package
from kombu.utils.imports import symbol_by_name

from rowlock.celery.task_jobs import pool_name
from rowlock.errors import DeclarationError

_INTERNALS = (
    "celery.app.trace:build_tracer",
    "celery.app.trace:setup_worker_optimizations",
    "celery._state:_set_task_join_will_block",
    "celery.worker.request:Request._context",
)
_OF_APPLICATION = ("_get_backend", "_fixups", "_pool")


def require_internals(celery: Any) -> None:
    """Raise DeclarationError if this Celery lacks one of the names that aren't public, but that the adapter uses."""
    missing = [f"Celery.{name}" for name in _OF_APPLICATION if not hasattr(celery, name)]
    missing += [name for name in _INTERNALS if not _exists(name)]
    if missing:
        raise DeclarationError(
            f"Rowlock can't run the tasks of Celery {celery_package.__version__}, which has no {missing[0]}; "
            f"install the version that `pip install 'rowlock[celery]'` chooses"
        )


def refuse_unsupported(celery: Any) -> None:
    """Raise DeclarationError with everything in the configuration that can't work."""
    if problems := list(_problems(celery)):
        raise DeclarationError("Celery: " + ". ".join(problems))


def _problems(celery: Any) -> Iterator[str]:
    conf = celery.conf
    pickled = [name for name, task in celery.tasks.items() if task.serializer == "pickle"]
    if conf.task_serializer == "pickle" or pickled:
        where = "task_serializer" if conf.task_serializer == "pickle" else f"the serializer of task {pickled[0]!r}"
        yield f'{where} is "pickle", which can run any code in a worker; use "json", and pass ids instead of objects'
    if (pool := pool_name(celery)) not in ("prefork", "processes", "threads", "solo"):
        yield f'worker_pool is {pool!r}, which Rowlock doesn\'t have; use "threads" or "prefork"'
    if conf.task_protocol != 2:
        yield f"task_protocol is {conf.task_protocol}; set it to 2, the default"
    for queue in celery.amqp.queues.values():
        if getattr(queue.exchange, "type", None) == "fanout":
            yield (
                f"the queue {queue.alias or queue.name!r} is a broadcast, but a job runs on one worker; give each "
                f"worker a queue of its own, and send the task to each"
            )
    if str(celery.backend_cls or conf.result_backend).startswith(("rpc", "amqp")):
        yield 'the result backend "rpc" needs a broker; use a database: result_backend = "db+postgresql://…"'


def _exists(name: str) -> bool:
    module, _, path = name.partition(":")
    try:
        found = symbol_by_name(f"{module}:{path.partition('.')[0]}")
    except (ImportError, AttributeError):
        return False
    return "." not in path or hasattr(found, path.partition(".")[2])
