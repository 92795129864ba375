"""Let a test's handler wait for a stop request."""

from rowlock import Context
from rowlock.errors import Stopped


def is_asked_to_stop(ctx: Context) -> bool:
    """Return whether the worker has asked the handler to stop. For Rowlock, the handler hasn't noticed that."""
    return ctx._backend.must_stop()


def catches_stop(ctx: Context) -> bool:
    """Return whether `ctx.raise_if_stopping()` raises. After that, a plain return doesn't finish the job."""
    try:
        ctx.raise_if_stopping()
    except Stopped:
        return True
    return False
