"""The hooks of the pytest plugin that report failures and missing servers. They need pytest 7 and pluggy 1.2."""

from __future__ import annotations

import sys
from collections.abc import Generator
from typing import Any

import pytest

MISSING_SERVERS = pytest.StashKey[dict[str, str]]()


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
