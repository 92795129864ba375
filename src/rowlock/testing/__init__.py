"""The test kit: runs jobs inside a test, on databases of its own and a clock that the test moves."""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rowlock.testing.case import Failure, TestApp
    from rowlock.testing.handlers import context, fault
    from rowlock.testing.idempotent import assert_idempotent
    from rowlock.testing.job_matching import EnqueuedJob
else:
    _MODULES = {
        "EnqueuedJob": "testing.job_matching",
        "Failure": "testing.case",
        "TestApp": "testing.case",
        "assert_idempotent": "testing.idempotent",
        "context": "testing.handlers",
        "fault": "testing.handlers",
    }

    def __getattr__(name: str) -> object:
        """Import a name on first access, because every run of pytest imports this package for its plugin."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"rowlock.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *_MODULES})


__all__ = [
    "EnqueuedJob",
    "Failure",
    "TestApp",
    "assert_idempotent",
    "context",
    "fault",
]
