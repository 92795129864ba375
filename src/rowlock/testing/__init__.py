"""The test kit: runs jobs inside a test, on databases of its own and a clock that the test moves."""

# Every run of pytest imports this package for its plugin.
lazy from rowlock.testing.case import Failure, TestApp
lazy from rowlock.testing.handlers import context, fault
lazy from rowlock.testing.idempotent import assert_idempotent
lazy from rowlock.testing.job_matching import EnqueuedJob

__all__ = [
    "EnqueuedJob",
    "Failure",
    "TestApp",
    "assert_idempotent",
    "context",
    "fault",
]
