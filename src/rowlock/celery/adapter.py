"""Connects one Celery application to one Rowlock application.

The adapter replaces only the broker. Running the tasks in Rowlock's own worker would be simpler, but they rely on
Celery's pools, signals and time limits. So Celery publishes to a kombu transport, which enqueues the message as a job,
on the caller's thread. `celery worker` runs it as a *host* (`worker/host.py`). Celery has the pool, and Rowlock's
worker claims, renews and settles. A task passes through these processes:

- The sidecar (`sidecar.py`) runs Rowlock's worker. The job's handler (`runner.py`) sends the message through a pipe.
- Celery's main process has a bootstep (`worker.py`), which starts the sidecar, passes its messages to Celery's
  consumer, and wraps the pool's callbacks.
- A child of the pool calls Celery's tracer, and finds out how the task has ended (`tracing.py`).

This folder uses only Rowlock's public names, including those in `adapters.py`, and a test checks that. `internals.py`
lists the private names of Celery that it needs.
"""

from contextlib import ExitStack
from functools import cache, partial, wraps
from importlib import import_module
from typing import Any, cast
from weakref import WeakValueDictionary

from celery import Celery, _state, signals

import rowlock
from rowlock import adapters
from rowlock.celery import checks, internals, results, settings, transport
from rowlock.celery.chords import stuck_chords
from rowlock.celery.control import Control
from rowlock.celery.message import TaskPayload
from rowlock.celery.move import count_stranded_tasks, move
from rowlock.celery.publisher import Publisher
from rowlock.celery.revocations import Revocations
from rowlock.celery.runner import Runner
from rowlock.celery.task_jobs import DAY_S, TaskJobs
from rowlock.errors import DeclarationError

_by_app: WeakValueDictionary[int, Adapter] = WeakValueDictionary()
"""The adapters by the id of their application. Each lives as long as its application, whose hooks refer to it."""


def adapter_of(app: rowlock.App) -> Adapter | None:
    """Return the adapter that is connected to this application, if any."""
    return _by_app.get(id(app))


class Adapter:
    """The parts of the adapter. Most need the Rowlock application, which a Django project creates on first use."""

    jobs: TaskJobs
    publisher: Publisher
    revocations: Revocations
    runner: Runner
    bootstep: Any = None
    """The bootstep of the Celery worker that runs in this process."""

    def __init__(self, celery: Any, app: rowlock.App | None) -> None:
        self.celery = celery
        self._app = app
        self._imported: Any = None

    @classmethod
    def attach(cls, celery: Any, app: Any, event_broker: Any) -> None:
        """Check the arguments of `rowlock.celery.attach`, and change the Celery application."""
        if not isinstance(celery, Celery):
            raise DeclarationError(f"{celery!r} isn't a Celery application. Call attach(celery, app).")
        if app is not None and not isinstance(app, rowlock.App):
            raise DeclarationError(f"{app!r} isn't a rowlock.App. Call attach(celery, app).")
        if event_broker is not None and not (isinstance(event_broker, str) and "://" in event_broker):
            raise DeclarationError('`event_broker` must be the URL of a broker, such as "redis://localhost:6379/0".')
        internals.require()
        if earlier := vars(celery).get("rowlock"):
            if earlier._app is app:  # noqa: SLF001
                return
            raise DeclarationError(f"{celery!r} is already attached to another application. Call attach() only once.")
        adapter = cls(celery, app)
        if app is None:
            import_module("rowlock.django").configure(adapter._connect)  # only this case needs Django
        elif (earlier := adapter_of(app)) and earlier.celery.main == celery.main:  # a factory runs again
            adapter = earlier
            adapter.celery = celery
            adapter.jobs.switch_to(celery)
        else:
            adapter._connect(app)  # noqa: SLF001
        vars(celery)["rowlock"] = adapter
        transport.install(celery, adapter.connected, event_broker)
        cast("Any", celery).steps["worker"].add("rowlock.celery.worker:SidecarBootstep")
        results.install(celery, lambda: adapter.connected().publisher)
        celery.control_cls = partial(Control, revocations=lambda: adapter.connected().revocations)
        vars(celery).pop("control", None)
        # A thread without a current application would create a new one, which publishes to amqp://localhost.
        celery.set_default()
        _guard_other_applications()
        signals.beat_init.connect(_choose_schema_of_beat)

    def connected(self) -> Adapter:
        """Return this adapter with all of its parts. In a Django project, this needs the settings."""
        if self._app is None:
            _set_up_django()
            _ = import_module("rowlock.django").app  # `from … import` would hide a hook's AttributeError
        return self

    def _connect(self, app: rowlock.App) -> None:
        if earlier := adapter_of(app):
            raise DeclarationError(
                f"{app!r} already has the Celery application {earlier.celery.main!r}. Use one App for each."
            )
        # A binary message of 16 MiB must fit, also in base64.
        adapters.set_defaults(app, timeout_max_ms=DAY_S * 1000, payload_max=24 * 1024 * 1024)
        self.jobs = TaskJobs(self.celery, app, self._run)
        self.publisher = Publisher(self.jobs, is_django=self._app is None)
        self.revocations = Revocations(self.jobs, self.publisher)
        self.runner = Runner(self.jobs, self.publisher, self.revocations)
        app.on_load(self._load)
        adapters.add_problems(app, lambda database: stuck_chords(self.celery, app, database))
        self.move = partial(move, self.publisher)
        self.stranded = partial(count_stranded_tasks, self.jobs)
        _by_app[id(app)] = self

    def _load(self) -> None:
        """Import and declare all tasks. Raises DeclarationError if the configuration can't work."""
        celery = self.celery
        is_first = self._imported is not self.celery
        if is_first:
            _import_tasks(celery)
            self._imported = celery
        checks.refuse_unsupported(celery)
        self.jobs.declare_all()
        self.revocations.declare()
        if is_first:
            internals.warn_of_newer()
            settings.warn_of_ignored(celery)
            if celery.conf.worker_send_task_events or celery.conf.task_send_sent_event:
                checks.warn_of_dropped_events(celery)
            limits = {f"The time limit of task {name!r}": task.time_limit for name, task in celery.tasks.items()}
            default = celery.conf.task_time_limit
            own = {what: limit for what, limit in limits.items() if limit != default}
            checks.warn_of_long_limits(self.jobs, {"task_time_limit": default, **own})

    def _run(self, ctx: rowlock.Context, stored: TaskPayload) -> object:
        return self.runner.run(ctx, stored)


@cache
def _guard_other_applications() -> None:
    """Refuse to send an attached application's task through another one that has become current.

    `shared_task` and `signature` use the current application, and each `Celery(…)` makes itself that. A receiver of
    `before_task_publish` couldn't refuse, because Celery swallows its exceptions.
    """
    send_task: Any = Celery.send_task

    @wraps(send_task)
    def guarded(self: Any, name: str, *args: Any, **options: Any) -> Any:
        if "rowlock" not in vars(self) and self is _state.get_current_app():
            # Another service's worker makes its own application the default, and may send whatever it likes.
            main: Any = next((each.celery for each in _by_app.values() if each.bootstep), _state.default_app)
            is_ours = "rowlock" in vars(main) and name in main.tasks and not name.startswith("celery.")
            if is_ours and not str(self.conf.broker_write_url).startswith("memory:"):  # as in Celery's test fixtures
                raise DeclarationError(
                    f"The task {name!r} would go to the broker of {self!r} instead of Rowlock, because that "
                    "application has become Celery's current one. Create it with set_as_current=False."
                )
        return send_task(self, name, *args, **options)

    cast("Any", Celery).send_task = guarded


def _choose_schema_of_beat(sender: Any, **_: Any) -> None:
    """Let beat's thread send to the main schema. The service keeps the block open for as long as it lives."""
    block = vars(sender)["rowlock_schema"] = ExitStack()
    block.enter_context(adapters.current_or_main_schema())


def _import_tasks(celery: Any) -> None:
    """Import the tasks' modules. Celery would set Django up again, and run its checks, which may be what loads them."""
    fixups = [each.worker_fixup for each in checks.django_fixups(celery)]
    for fixup in fixups:
        fixup.validate_models = _set_up_django
    try:
        celery.loader.import_default_modules()
    finally:
        for fixup in fixups:
            vars(fixup).pop("validate_models", None)
    celery.finalize(auto=True)


def _set_up_django() -> None:
    """Load Django's applications if nobody has begun to, as in Celery's command line."""
    import django  # noqa: PLC0415
    from django.apps import apps  # noqa: PLC0415

    if not apps.loading:
        django.setup()
