"""The command in this process, as a user would call it: `result = cli("jobs", "list", "--json")`."""

import json
import signal
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rowlock.cli import error_exit, main
from rowlock.model.jobs import group_registry


@dataclass(frozen=True)
class Result:
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def sentence(self) -> str:
        """Return a failed command's error, which must be a single line on stderr."""
        assert self.code == 1, self
        assert self.out == "", self
        assert "Traceback" not in self.err, self
        assert self.err.startswith("rowlock: "), self
        assert self.err.count("\n") == 1, self
        return self.err


@contextmanager
def commands(capsys: pytest.CaptureFixture[str], folder: Path) -> Iterator[Callable[..., Result]]:
    """Run commands in `folder`, and afterwards unload the modules that they imported from it.

    The commands see only the groups that are declared from now on, not those of other test modules.
    """
    path, modules, groups = list(sys.path), set(sys.modules), group_registry._groups
    group_registry._groups = weakref.WeakSet()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

    def run(*arguments: str) -> Result:
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(arguments)
        printed = capsys.readouterr()
        return Result(int(ended.value.code or 0), printed.out, printed.err)

    try:
        yield run
    finally:
        for number, handler in handlers.items():  # `demo` installs a signal handler that would outlive the command
            signal.signal(number, handler)
        error_exit.Debug.is_on = False
        group_registry._groups = groups
        sys.path[:] = path
        for name in set(sys.modules) - modules:
            file = getattr(sys.modules[name], "__file__", None)
            if file and Path(file).is_relative_to(folder):
                del sys.modules[name]
