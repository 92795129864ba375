"""Run a function in a forked process, which may die in the middle of it."""

import os
import re
import traceback
import warnings
from collections.abc import Callable

import sqlalchemy as sa

KILLED = 9


def die_after(engine: sa.Engine, pattern: str) -> None:
    """End this process without any clean-up after the first statement that matches."""
    sa.event.listen(
        engine, "after_cursor_execute", lambda _c, _cur, sql, *_: re.search(pattern, sql) and os._exit(KILLED)
    )


def forked(work: Callable[[], object]) -> int:
    """Run `work` in a child process and return its pid."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns when a process with threads forks
        if pid := os.fork():
            return pid
    try:
        work()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def ended(pid: int) -> int:
    """Wait for a child and return its exit code."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
