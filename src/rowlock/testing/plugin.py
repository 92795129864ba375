"""The pytest plugin: the fixture `rowlock_test`, the setting `rowlock_app` and the marker `rowlock`.

Every run of pytest loads this module, so it imports the rest of Rowlock only when a fixture is used. It does that
inside functions, and keeps its annotations as strings, because pytest would resolve a lazy import.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from rowlock.app import App
    from rowlock.testing.case import TestApp

LOADED_S = os.times().elapsed
"""The start of the test run, on a clock that tests don't freeze."""
MARKER = (
    "rowlock(server, *, now, state, leases, allow_failures): run rowlock_test on a database server (postgresql, "
    "mariadb, mysql) instead of SQLite files. The other arguments go to TestApp."
)
MISSING_SERVERS = pytest.StashKey[dict[str, str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the pytest setting `rowlock_app`."""
    parser.addini("rowlock_app", 'the application that rowlock_test tests, for example "newsroom.main:app"', default="")


def pytest_configure(config: pytest.Config) -> None:
    """Register the pytest marker `rowlock`."""
    config.addinivalue_line("markers", MARKER)


def pytest_collection_finish() -> None:
    """Load the rest of Rowlock if the tests use it. A module that a test loads would keep that test's patches."""
    if "rowlock.app" in sys.modules or "rowlock.django" in sys.modules:
        from rowlock.worker.runtime import modules

        modules.load_all()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail the test for unchecked handler failures. Raising in fixture teardown would report a pass plus an error."""
    __tracebackhide__ = True
    if "rowlock.testing.case" not in sys.modules:  # then no fixture can be a TestApp, so skip the import
        return (yield)
    from rowlock.testing.case import TestApp

    cases = [each for each in getattr(item, "funcargs", dict[str, Any]()).values() if isinstance(each, TestApp)]
    try:
        result = yield
    except BaseException as error:
        for case in cases:
            case.check_failures(error)
        raise
    for case in cases:
        case.check_failures()
    return result


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """List the missing servers in red, so that skipped tests aren't mistaken for passed ones."""
    for server, reason in config.stash.get(MISSING_SERVERS, dict[str, str]()).items():
        terminalreporter.write_line(f"NOT TESTED on {server}: {reason}", red=True, bold=True)


@pytest.fixture
def rowlock_app(pytestconfig: pytest.Config) -> App:
    """The application that the setting `rowlock_app` names. Override this fixture to test another one."""
    setting = str(pytestconfig.getini("rowlock_app"))
    if not setting:
        raise pytest.UsageError(
            'The fixture rowlock_test needs your application. Set rowlock_app = "newsroom.main:app" in pytest\'s '
            "settings, or override the fixture rowlock_app."
        )
    return load_app(setting)


@pytest.fixture
def rowlock_test(request: pytest.FixtureRequest, rowlock_app: App) -> Iterator[TestApp]:
    """A test case: see `rowlock.testing.TestApp`."""
    from rowlock.testing.case import TestApp

    marker: pytest.Mark | None = request.node.get_closest_marker("rowlock")  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]  # untyped in pytest
    options = dict[str, Any]() if marker is None else dict(marker.kwargs)
    server_kinds = () if marker is None else marker.args
    if len(server_kinds) > 1 or set(options) - {"now", "state", "leases", "allow_failures"}:
        raise pytest.UsageError(f"@pytest.mark.{MARKER}")
    with ExitStack() as stack:
        if server_kinds:
            options["engine"] = _create_engines(request, stack, server_kinds[0], rowlock_app)
        with TestApp(rowlock_app, **options) as case:
            yield case


def load_app(setting: str) -> App:
    """Return the application that `module:name` names. Raises `pytest.UsageError`."""
    from rowlock.app import App
    from rowlock.worker.setup.app_reference import AppReference

    reference = AppReference.parse(setting) or AppReference(setting)
    module = reference.module
    prefix = f"The pytest setting rowlock_app = {setting!r}"
    try:
        app = reference._replace(attribute=reference.attribute or "app").resolve(importlib.import_module(module))
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise  # the application's own import failed
        raise pytest.UsageError(
            f"{prefix}: there is no module {error.name!r}. Add its folder to pytest's pythonpath, for example . in "
            'pytest.ini, or ["."] in pyproject.toml.'
        ) from None
    except AttributeError as error:
        raise pytest.UsageError(f"{prefix}: {error}") from None
    if not isinstance(app, App):
        raise pytest.UsageError(f"{prefix} is of type {type(app).__name__}, not a rowlock.App.")
    return app


def _create_engines(request: pytest.FixtureRequest, stack: ExitStack, server: str, app: App) -> dict[str, Any]:
    """Create a temporary database for each configured one. Skip the test if there is no server."""
    from rowlock.testing import routing, servers

    engines: dict[str, Any] = {}
    try:
        for name in routing.names_of(app):
            url = stack.enter_context(servers.new_database(server))
            engines[name] = servers.engine_for(url)
            stack.callback(engines[name].dispose)
    except servers.NoServerError as error:
        request.config.stash.setdefault(MISSING_SERVERS, {})[server] = str(error)
        pytest.skip(str(error))
    return engines
