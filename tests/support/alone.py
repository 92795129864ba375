"""The marker `alone`: under pytest-xdist, no other test runs at the same time."""

import sys
from collections.abc import Generator
from pathlib import Path

import pytest

if sys.platform != "win32":
    import fcntl


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput") and sys.platform != "win32":
        config.pluginmanager.register(Turns(Path(config.option.basetemp).parent))


class Turns:
    """A readers-writer lock between the test processes. It uses `lockf`, whose locks a test's forks don't inherit."""

    def __init__(self, folder: Path) -> None:
        self.running = (folder / "running.lock").open("a+")
        self.entry = (folder / "entry.lock").open("a+")  # keeps new tests from overtaking one that waits

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout, so that the wait doesn't count
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        is_alone = item.get_closest_marker("alone")
        fcntl.lockf(self.entry, fcntl.LOCK_EX)
        fcntl.lockf(self.running, fcntl.LOCK_EX if is_alone else fcntl.LOCK_SH)
        if not is_alone:
            fcntl.lockf(self.entry, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.lockf(self.running, fcntl.LOCK_UN)
            if not (nextitem and nextitem.get_closest_marker("alone")):  # adjacent ones wait only once
                fcntl.lockf(self.entry, fcntl.LOCK_UN)

    def pytest_unconfigure(self) -> None:
        self.running.close()
        self.entry.close()
