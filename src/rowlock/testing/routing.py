"""Route enqueues to the right test case, also when several are open at once.

While a case is open, the application's databases are a `Router`. It finds the test case in a context variable, which
`with TestApp(…)`, drains and handlers set. If the variable is unset, as in a new thread, it uses the newest test case.
"""

import asyncio
import threading
import weakref
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from typing import Any

from rowlock.app import App, Parts
from rowlock.errors import KitError
from rowlock.model.settings.settings import DatabaseSettings, JobSettings, Settings
from rowlock.store.connections.database import Database
from rowlock.store.connections.registry import Databases
from rowlock.testing.production_guard import block_real_databases
from rowlock.testing.results import CaseResults, Drains


@dataclass(frozen=True, eq=False)
class OpenCase:
    """An application, and the databases that it has in a test case."""

    app: App
    databases: Mapping[str, Database]
    owner: object = None
    """The `TestApp` that opened this test case."""
    owner_if_idle: Callable[[], Drains | None] | None = None
    """Returns the `TestApp`, unless a drain or a worker is running its jobs."""
    loops: list[asyncio.AbstractEventLoop] = field(default_factory=list[asyncio.AbstractEventLoop])
    """The event loops on which `app.lifespan` is open. In production, its worker would run the jobs there."""


_entered_cases: ContextVar[tuple[OpenCase, ...]] = ContextVar("rowlock_cases", default=())
_lock = threading.Lock()
_routers: weakref.WeakKeyDictionary[App, Router] = weakref.WeakKeyDictionary()


class Router(Mapping[str, Database]):
    """A proxy for the current test case's databases. It is installed while the application has an open test case."""

    def __init__(self, app: App) -> None:
        self.open_cases: list[OpenCase] = []
        self._cleanup = ExitStack()
        real = app._parts.databases  # noqa: SLF001 - shared with the test kit
        self._cleanup.enter_context(
            block_real_databases(real, lambda: (db for case in self.open_cases for db in case.databases.values()))
        )
        self._cleanup.enter_context(override_parts(app, self, settings_of(app), CaseResults(app, self._idle_case)))

    def end(self) -> None:
        """Restore the application's settings, databases and workers."""
        self._cleanup.close()

    @property
    def current(self) -> OpenCase:
        """The test case that receives enqueues in the current context."""
        return next((case for case in reversed(_entered_cases.get()) if case in self.open_cases), self.open_cases[-1])

    def _idle_case(self) -> Drains | None:
        owner_if_idle = self.current.owner_if_idle
        return None if owner_if_idle is None else owner_if_idle()

    def __getitem__(self, name: str) -> Database:
        return self.current.databases[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.current.databases)

    def __len__(self) -> int:
        return len(self.current.databases)


@contextmanager
def override_parts(
    app: App, databases: Mapping[str, Database], settings: Settings, results: CaseResults | None = None
) -> Generator[None]:
    """Let an application run on other databases and settings, and start no workers, during the block."""
    parts = Parts(
        settings,
        Databases(app._parts.databases.names, lambda: databases),  # noqa: SLF001 - shared with the test kit
        worker=_refuse_worker,
        worker_thread=_refuse_worker,
        lifespan=_lifespan,
    )
    with app._override(parts, results):  # noqa: SLF001 - shared with the test kit
        yield


@asynccontextmanager
async def _lifespan(app: App) -> AsyncGenerator[None]:
    with ExitStack() as cleanup:
        if (case := current(app)) is not None:
            case.loops.append(loop := asyncio.get_running_loop())
            cleanup.callback(case.loops.remove, loop)
        yield


def _refuse_worker(_app: App, *, queues: Collection[str] | None = None) -> Any:
    raise KitError(
        "app.worker(), app.worker_thread() and app.run_burst() can't be used with a TestApp. Run the due jobs with "
        "drain() or await adrain(), or start a real worker with t.worker()."
    )


def names_of(app: App) -> tuple[str, ...]:
    """Return the names of the configured databases, without reading the secrets in their URLs."""
    return app._parts.databases.names  # noqa: SLF001 - shared with the test kit


def settings_of(app: App) -> Settings:
    """Return the default settings, but keep the application's queues, schemas, and rules to validate and store jobs."""
    configured = app.settings.job
    job = JobSettings(
        queues=dict.fromkeys(configured.queues, 1),
        unknown_ms=0,
        timeout_max_ms=configured.timeout_max_ms,
        payload_max=configured.payload_max,
        errors=configured.errors,
        strict=configured.strict,
    )
    schemas = {
        name: DatabaseSettings(schema=each.schema, schemas=each.schemas)
        for name, each in app.settings.database.items()
        if each.schema or each.schemas
    }
    return Settings(job=job, database=schemas)


def enter(case: OpenCase) -> None:
    """Open a test case, and make it the current one."""
    with _lock:
        router = _routers.get(case.app)
        if router is None:
            router = _routers[case.app] = Router(case.app)
        router.open_cases.append(case)
    make_current(case)


def leave(case: OpenCase) -> None:
    """Close a test case."""
    # Avoid `ContextVar.reset`, because a fixture's setup and teardown may run in different contexts.
    _entered_cases.set(tuple(other for other in _entered_cases.get() if other is not case))
    with _lock:
        router = _routers[case.app]
        router.open_cases.remove(case)
        if not router.open_cases:
            del _routers[case.app]
            router.end()


def current(app: App) -> OpenCase | None:
    """Return the application's current test case, or None."""
    router = _routers.get(app)
    return None if router is None else router.current


def make_current(case: OpenCase) -> None:
    """Route enqueues in the current context to this test case."""
    _entered_cases.set((*(other for other in _entered_cases.get() if other is not case), case))


def worker_context() -> Context:
    """Return a `contextvars.Context` with only the open test cases, so that handlers see no other variable."""
    context = Context()
    context.run(_entered_cases.set, _entered_cases.get())
    return context
