"""The test kit: runs jobs inside a test, on databases of its own and a clock that the test moves."""

from rowlock.errors import KitError, KitValueError
from rowlock.testing.case import Failure, TestApp
from rowlock.testing.finding import EnqueuedJob
from rowlock.testing.handlers import context, fault
from rowlock.testing.idempotent import assert_idempotent

__all__ = [
    "EnqueuedJob",
    "Failure",
    "KitError",
    "KitValueError",
    "TestApp",
    "assert_idempotent",
    "context",
    "fault",
]
