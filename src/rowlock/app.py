"""The application object: what a program declares, the databases that it uses, and the workers that run its jobs."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal

from sqlalchemy.engine import Connection

from rowlock.admin.audit import Audit
from rowlock.admin.batches import Batches
from rowlock.admin.limits import Limits
from rowlock.admin.queues import Queues
from rowlock.admin.records import Records
from rowlock.admin.results import Results
from rowlock.admin.retention import RetentionView
from rowlock.admin.schedules import Schedules
from rowlock.admin.workers import Workers
from rowlock.batches import NewBatch
from rowlock.connections import Async, Binding, Sync, async_connection, sync_connection
from rowlock.databases import Databases, configured
from rowlock.declare import checks
from rowlock.declare.checks import Finding
from rowlock.declare.declarations import Declarations, groups_of
from rowlock.declare.hooks import HookDecorators
from rowlock.declare.retention import Retaining
from rowlock.errors import DeclarationError, EnqueueTypeError, EnqueueValueError, WrongDatabase
from rowlock.model.batches import BatchEnded
from rowlock.model.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.group import Jobs, groups
from rowlock.model.job import Job
from rowlock.model.limits import Limit
from rowlock.model.queue_table.subscription import Subscription
from rowlock.model.settings.settings import Settings
from rowlock.model.source_location import caller, site_of
from rowlock.model.validation import shown
from rowlock.store import migrations
from rowlock.store import operation as operate
from rowlock.store.batches import PAYLOAD
from rowlock.store.database import Database
from rowlock.store.jobs.enqueue import enqueue
from rowlock.store.operation import Operation
from rowlock.store.retention.lifecycles import Lifecycles
from rowlock.store.targets import Target
from rowlock.web.access import Authorize
from rowlock.worker.attempts.transactional import open_here
from rowlock.worker.lifespan import opener
from rowlock.worker.monitoring.events import Events
from rowlock.worker.monitoring.health import HealthReport
from rowlock.worker.monitoring.metrics import Meter, Metric
from rowlock.worker.process import serve


@asynccontextmanager
async def _worker_until_the_end(app: App) -> AsyncGenerator[None]:
    try:
        async with app.worker():
            yield
    finally:
        await app.aclose()


@dataclass(frozen=True)
class Parts:
    """The settings, databases and workers of an application. A test case replaces them while it is open."""

    settings: Settings
    databases: Databases
    meter: Meter = field(default_factory=Meter)
    """Counts enqueues and attempts."""
    worker: Callable[..., AbstractAsyncContextManager[object]] = serve.embedded
    worker_thread: Callable[..., AbstractContextManager[None]] = serve.in_thread
    lifespan: Callable[[App], AbstractAsyncContextManager[None]] = _worker_until_the_end


class App:
    """What a program declares and runs.

    Arguments: `url_or_engine` is the database named "default": a URL (sqlite:///file, postgresql://, mysql://,
    mariadb://), an Engine, an AsyncEngine, or the pair `(engine, async_engine)`. `databases` has others by name.
    `settings` is the path of the settings file, or its content as a dict. `include` has groups of jobs, or names of
    modules that contain groups.

    `lifespan` opens what handlers share, such as an HTTP client: a function that returns an async context manager. Each
    worker enters it before its first claim, and leaves it after its last attempt. Handlers find what it yields at
    `ctx.state`.

    `errors="full"` keeps the text and the traceback of each failure in the database, up to 8 KB. They can contain
    secrets. Without it, the database keeps the exception's class and place, and only the text of a `SafeError`.

    A URL may be given here or in the settings, not in both. Rowlock connects to a database when it is first used.
    Raises DeclarationError, SettingsError.
    """

    def __init__(
        self,
        url_or_engine: Target | None = None,
        *,
        databases: Mapping[str, Target] | None = None,
        settings: Settings | Mapping[str, Any] | str | PathLike[str] | None = None,
        include: Iterable[Jobs | str] = (),
        errors: Literal["safe", "full"] | None = None,
        lifespan: Callable[[], AbstractAsyncContextManager[Any]] | None = None,
    ) -> None:
        self._site = site_of(caller())
        loaded = Settings.load(settings).with_errors(errors)
        self._parts = Parts(loaded, configured(url_or_engine, databases, loaded))
        self._binding = Binding()
        self.open_state = opener(lifespan)

        # What the application declares. Some of its methods are those of the parts that collect it.
        self.lifecycles = Lifecycles(loaded.retention.overrides, lambda: self._parts.databases.names)
        declared = self._declared = Declarations(self.lifecycles)
        self.queue, self.adopt, self.adopt_subscriptions = declared.queue, declared.adopt, declared.adopt_subscriptions
        self.limit = declared.limit
        own = Jobs()
        self.job, self.declare, self.subscribe = own.job, own.declare, own.subscribe
        if not TYPE_CHECKING:
            self.task, self.actor = own.task, own.actor  # names from other libraries; the error names `job`
        hooks = HookDecorators()
        self.hooks = hooks.hooks
        self._events = Events(hooks.hooks)
        self.on, self.on_failure = hooks.on, hooks.on_failure
        self.before_enqueue = hooks.before_enqueue
        self.before_attempt, self.after_attempt = hooks.before_attempt, hooks.after_attempt
        retaining = Retaining(self.lifecycles)
        self.lifecycle = retaining.lifecycle
        self.retention_floor, self.retention_guard = retaining.retention_floor, retaining.retention_guard

        # What operators ask.
        self.records = Records(self)
        self.results = Results(self)
        self.batches = Batches(self)
        self.queues = Queues(self)
        self.limits = Limits(self)
        self.workers = Workers(self)
        self.schedules = Schedules(self)
        self.retention = RetentionView(self)
        self.audit = Audit(self)
        self.include(own, *groups_of(include))

    def __repr__(self) -> str:
        return f"<App ({self._site}), {len({id(job) for job in self.jobs.values()})} jobs>"

    # --- what it has --------------------------------------------------------------------------------------

    @property
    def settings(self) -> Settings:
        """The settings, complete with defaults."""
        return self._parts.settings

    @property
    def module(self) -> str:
        """The module that makes this application."""
        return self._site.module

    @property
    def databases(self) -> Mapping[str, Database]:
        """The configured databases by name. Raises SettingsError if a secret in a URL is missing."""
        return self._parts.databases.all()

    @property
    def meter(self) -> Meter:
        """Counts enqueues and attempts, for `metrics()`."""
        return self._parts.meter

    @property
    def jobs(self) -> Mapping[str, Job[Any, Any]]:
        """The included jobs, by name and by alias."""
        return self._declared.jobs

    @property
    def subscriptions(self) -> Sequence[Subscription[Any]]:
        """The included subscriptions to queue tables."""
        return self._declared.subscriptions

    @property
    def declared_queues(self) -> Mapping[str, int | None]:
        """The queues that `app.queue(…)` declared, and their slots. None: the settings give the number."""
        return self._declared.queues

    @property
    def declared_limits(self) -> Mapping[str, Limit]:
        """The limits that `app.limit(…)` declared, by name."""
        return self._declared.limits

    @property
    def payload_max(self) -> int:
        """The most bytes of an encoded payload."""
        return self._parts.settings.job.payload_max

    def include(self, *jobs: Jobs | str) -> None:
        """Include groups of jobs, or the groups in modules. Including one again does nothing.

        Raises DeclarationError if another job has the same name or alias.
        """
        for group in groups_of(jobs):
            group.include_in(self)

    # --- enqueueing ---------------------------------------------------------------------------------------

    def bind(self, connection: Sync | Async) -> AbstractContextManager[None]:
        """Let every enqueue in the `with` block join this connection or session. Blocks can be nested.

        Takes every kind of connection that `connection=` takes, sync or async. Raises ConnectionTypeError, and
        TransactionMisuse in a sync FastAPI dependency, whose binding wouldn't reach the endpoint.
        """
        return self._binding.bind(connection)

    def enqueue(
        self, job: Job[Any, Any], requests: Sequence[EnqueueRequest], connection: object, detached: bool
    ) -> list[Enqueued]:
        """Write checked requests. Programs call `job.enqueue`, which is typed."""
        db, joined = self._database_of(job), self._joined(job, connection, detached)
        self._events.enqueuing(job.name, requests)
        caller = None if joined is None else sync_connection(joined, who=f"job {job.name!r}")
        return operate.run(db, self._write(db, job, requests, caller), caller, what="an enqueue")

    async def aenqueue(
        self, job: Job[Any, Any], requests: Sequence[EnqueueRequest], connection: object, detached: bool
    ) -> list[Enqueued]:
        """`enqueue` from a coroutine."""
        db, joined = self._database_of(job), self._joined(job, connection, detached)
        self._events.enqueuing(job.name, requests)
        caller = None if joined is None else await async_connection(joined, who=f"job {job.name!r}")
        operation = self._write(db, job, requests, caller and caller.sync_connection)
        return await operate.arun(db, operation, caller, what="an enqueue")

    def batch(self, then: Job[BatchEnded, Any], *, connection: Sync | Async | None = None) -> NewBatch:
        """Collect records, and enqueue `then` once when all of them have ended, in whatever way.

        Write `with app.batch(then=send_summary) as batch:`, or `async with`, and in the block
        `thumbnail.enqueue(7, batch=batch)`. The block is one transaction: that of `connection`, which can be everything
        that an enqueue takes, or of a bound connection, or else one of its own. Every enqueue in the block joins it.
        In your transaction the block is a savepoint: if it raises, all that was written in it is undone.

        `then` is a job whose input is a `BatchEnded`. Handlers of the batch's records can add more with
        `batch=ctx.batch`. Without any record, `then` is enqueued at the end of the block. Raises EnqueueTypeError, and
        what an enqueue raises.
        """
        if not isinstance(then, Job) or not then.knows(PAYLOAD.fingerprint):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
            raise EnqueueTypeError(f"app.batch: then is {shown(then)}; give a job whose input is a BatchEnded")

        def joined() -> object:
            found, own = self._joined(then, connection, detached=False), open_here()
            return own.for_savepoint() if own is not None and found is (own.aconnection or own.sync) else found

        return NewBatch(self._database_of(then), self._binding, then, joined)

    def _joined(self, job: Job[Any, Any], connection: object, detached: bool) -> object:
        """Return the given or bound connection, or that of the transactional handler that enqueues. Else None."""
        joined = self._binding.choose(connection, detached=detached, job=job.name)
        own = open_here() if joined is None else None
        if own is None or own.db not in self.databases.values():
            return joined
        same = own.db.name == job.database
        if detached:
            if same and own.keeps_writers_out:
                raise EnqueueValueError(
                    f"job {job.name!r}: detached=True can't work in a transactional handler on SQLite, where only one "
                    f"transaction writes at a time: it would wait for the handler's own. Leave detached out; then the "
                    f"record is kept if the handler succeeds"
                )
            return None
        if not same:
            raise WrongDatabase(
                f"job {job.name!r} is on database {job.database!r}, and the transactional handler that enqueues it "
                f"works in {own.db.name!r}. They can't commit together; with detached=True, the record is written at "
                f"once, and stays if the handler fails"
            )
        return own.aconnection or own.sync

    def _write(
        self, db: Database, job: Job[Any, Any], requests: Sequence[EnqueueRequest], caller: Connection | None
    ) -> Operation[list[Enqueued]]:
        if not requests:
            return []
        results = yield from enqueue(db, job, requests, caller)
        self._events.enqueued(self._parts.meter, job.name, db.name, requests, results)
        db.wakeups.enqueued(requests, results)
        return results

    def _database_of(self, job: Job[Any, Any]) -> Database:
        databases = self._parts.databases.all()
        if job.database not in databases:
            raise DeclarationError(checks.not_configured(job, databases))
        return databases[job.database]

    # --- the life cycle -----------------------------------------------------------------------------------

    def findings(self) -> list[Finding]:
        """Return what `rowlock check` reports of this application. Touches no table."""
        return [
            *checks.findings(self, self._site),
            *checks.not_included(groups()),
            *checks.ignored(),
            *checks.called(self),
        ]

    def validate(self, *, queues: Collection[str] | None = None) -> None:
        """Raise StartRefused with everything that a start would refuse, as far as it can be told without a table.

        `queues` are those that the worker will serve, None for all: the number of connections depends on them.
        """
        checks.refuse(checks.findings(self, self._site, queues))

    def migrate(self) -> dict[str, list[str]]:
        """Create, upgrade and repair Rowlock's tables in every database. Returns what was made in each."""
        return {name: db.run(migrations.migrate) for name, db in self.databases.items()}

    async def amigrate(self) -> dict[str, list[str]]:
        """`migrate` from a coroutine."""
        return {name: await db.arun(migrations.migrate) for name, db in self.databases.items()}

    def close(self) -> None:
        """Return every connection of this process to the server. The next use opens new ones."""
        self._parts.databases.close()

    async def aclose(self) -> None:
        """`close`, including the connections of the running loop."""
        await self._parts.databases.aclose()

    def worker(self, *, queues: Collection[str] | None = None) -> AbstractAsyncContextManager[object]:
        """Run a worker on the running event loop while the block lasts: `async with app.worker():`.

        `queues` are the queues to serve, None for all. In the mode `api` no worker runs. Handles no signals. Raises
        StartRefused.
        """
        if self.settings.runtime.mode == "api":
            return nullcontext()
        return self._parts.worker(self, queues=queues)

    def worker_thread(self, *, queues: Collection[str] | None = None) -> AbstractContextManager[None]:
        """Run a worker on a thread of its own while the block lasts: `with app.worker_thread():`. Else as `worker`."""
        if self.settings.runtime.mode == "api":
            return nullcontext()
        return self._parts.worker_thread(self, queues=queues)

    def lifespan(self, _asgi: object = None) -> AbstractAsyncContextManager[None]:
        """Run a worker as long as an ASGI application: `FastAPI(lifespan=app.lifespan)`. Closes connections at the end.

        In a test case no worker runs. The test runs what is due with `drain()`.
        """
        return self._parts.lifespan(self)

    def stop(self) -> None:
        """Ask this application's workers in this process to finish their work and end. Returns at once.

        Can be called from any thread and from a handler.
        """
        serve.stop(self)

    def dashboard(self, *, authorize: Authorize | None = None) -> Callable[..., Awaitable[None]]:
        """Return the dashboard as an ASGI application, to mount it in yours: `api.mount("/jobs", app.dashboard(…))`.

        `authorize` gets each request (`starlette.requests.Request`) and returns an `Access`, or None to refuse it. It
        can be a coroutine function. Without it, people log in with the password `web.password` of the settings. Raises
        DeclarationError if there is neither.
        """
        from rowlock.web.dashboard import dashboard

        return dashboard(self, authorize)

    def health(self) -> HealthReport:
        """Return the state of this application's workers in this process, and of their background loops.

        Uses no database and can be called from any thread, so it works while a handler blocks the event loop.
        """
        return serve.health(self)

    def metrics(self) -> dict[str, Metric]:
        """Return the counters, gauges and histograms of this process by name, to pass them on to a monitoring system.

        Counters only go up while the process lives. Uses no database and can be called from any thread.
        """
        return serve.metrics(self)
