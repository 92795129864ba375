"""Does what Celery's worker does when it starts and stops: it imports the tasks, and sends the worker's signals."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any

from celery import _state, signals
from celery.app import trace
from celery.utils.log import task_logger

from rowlock.adapters import is_handler_process
from rowlock.celery import checks
from rowlock.celery.revocations import Revocations
from rowlock.celery.task_jobs import TaskJobs, pool_name
from rowlock.celery.worker_view import WorkerView, hostname

WATCH_S = 1.0
log = logging.getLogger("rowlock")


class Lifecycle:
    """The hooks that the adapter registers with the application."""

    def __init__(self, jobs: TaskJobs, revocations: Revocations, *, is_django: bool) -> None:
        self._jobs = jobs
        self._revocations = revocations
        self._is_django = is_django
        self._imported: Any = None

    @property
    def _celery(self) -> Any:
        return self._jobs.celery

    def load(self) -> None:
        """Import and declare all tasks. Raises DeclarationError if the configuration can't work."""
        first = self._imported is not self._celery
        if first:
            self._switch_off_django_fixup()
            self._celery.loader.import_default_modules()
            self._celery.finalize(auto=True)
            self._imported = self._celery
        checks.refuse_unsupported(self._celery)
        self._jobs.declare_all()
        self._revocations.declare()
        if first and is_handler_process():
            self._start_process()

    @asynccontextmanager
    async def around_worker(self) -> AsyncGenerator[None]:
        """Send the worker's signals. Receivers run on a thread, because they may block or use Django's ORM."""
        worker = WorkerView(self._celery, self._jobs.app.settings.job.workers)
        await asyncio.to_thread(self._start_worker, worker)
        stopped = asyncio.Event()
        watching = asyncio.create_task(self._watch(worker, stopped))
        try:
            yield
        finally:
            stopped.set()
            await watching
            await asyncio.to_thread(signals.worker_shutdown.send, worker)

    def _start_worker(self, worker: Any) -> None:
        # Each of Celery's fixups for Django is a receiver, too.
        receivers = sum(len(signal.receivers or ()) for signal in (signals.worker_init, signals.celeryd_init))
        if self._jobs.uses_processes and receivers > len(self._django_fixups()):
            log.log(
                logging.INFO if signals.worker_process_init.receivers else logging.WARNING,
                "Celery's worker_init and celeryd_init run only in this process, and tasks run in others that aren't "
                "forked from it; use worker_process_init for what tasks need",
            )
        signals.celeryd_init.send(worker.hostname, instance=worker, conf=self._celery.conf, options={})
        self._prepare_tracing()
        signals.worker_init.send(worker)
        _send_logging_signals()
        signals.celeryd_after_setup.send(worker.hostname, instance=worker, conf=self._celery.conf)
        if pool_name(self._celery) == "solo":
            signals.worker_process_init.send(None)
        for queue in sorted(self._celery.amqp.queues.keys() - self._jobs.app.declared_queues):
            log.warning(
                "a receiver of Celery's signals has added the queue %r, too late for this worker to serve it; "
                "declare it with app.queue(%r) on Rowlock's application",
                queue,
                queue,
            )
        signals.worker_ready.send(worker)

    async def _watch(self, worker: Any, stopped: asyncio.Event) -> None:
        """Send heartbeats until a shutdown begins, and then announce it. Without receivers, just wait."""
        is_wanted = signals.heartbeat_sent.receivers or signals.worker_shutting_down.receivers
        while not stopped.is_set() and (status := self._jobs.app.health()["status"]) != "draining":
            if status == "ok" and signals.heartbeat_sent.receivers:
                await asyncio.to_thread(signals.heartbeat_sent.send, worker)
            with suppress(TimeoutError):
                await asyncio.wait_for(stopped.wait(), WATCH_S if is_wanted else None)
        await asyncio.to_thread(
            signals.worker_shutting_down.send, worker.hostname, sig="SIGTERM", how="Warm", exitcode=0
        )

    def _start_process(self) -> None:
        self._prepare_tracing()
        _state._set_task_join_will_block(True)  # noqa: SLF001 - as in Celery, waiting for a task in a task raises
        for fixup in self._django_fixups():  # a forked process would have inherited this
            fixup.worker_fixup.install()
        self._celery.loader.init_worker_process()
        _send_logging_signals()
        signals.worker_process_init.send(None)
        atexit.register(signals.worker_process_shutdown.send, None, pid=os.getpid(), exitcode=0)

    def _prepare_tracing(self) -> None:
        self._celery.loader.init_worker()
        trace.setup_worker_optimizations(self._celery, hostname())

    def _django_fixups(self) -> list[Any]:
        return [each for each in self._celery._fixups if type(each).__name__ == "DjangoFixup"]  # noqa: SLF001

    def _switch_off_django_fixup(self) -> None:
        """Leave Django's checks and connections to Rowlock. Celery would close a transactional task's connection."""
        for fixup in self._django_fixups() if self._is_django else ():
            fixup.worker_fixup.install = lambda: None
            fixup.worker_fixup.validate_models = _set_up_django


def _set_up_django() -> None:
    """Load Django's applications if nobody has begun to, as in Celery's command line."""
    import django
    from django.apps import apps

    if not apps.loading:
        django.setup()


def _silence_tracer() -> None:
    """Drop Celery's INFO line for each task, as its worker does by default, unless the application has asked for it."""
    is_configured = any(logging.getLogger(name).level for name in ("celery", "celery.app"))
    if not (is_configured or trace.logger.level or logging.getLogger().isEnabledFor(logging.DEBUG)):
        trace.logger.setLevel(logging.WARNING)


def _send_logging_signals() -> None:
    """Let the application configure logging, as it does for Celery. Rowlock's own configuration stays otherwise."""
    root = logging.getLogger()
    options = {"loglevel": root.level, "logfile": None, "format": logging.BASIC_FORMAT, "colorize": False}
    if not signals.setup_logging.send(None, **options):
        signals.after_setup_logger.send(None, logger=root, **options)
        signals.after_setup_task_logger.send(None, logger=task_logger, **options)
    _silence_tracer()
