"""How an attempt is left.

A wait unwinds the handler by raising `Leave`. That alone wouldn't do, because a handler can catch it. So `Exit`
remembers the reason, each later step raises `Leave` again, and `ending.py` takes the outcome from here.
"""

from datetime import timedelta
from enum import StrEnum
from typing import NoReturn

from rowlock.errors import SafeError, StepError
from rowlock.model.attempts.outcomes import Ack, Drop, Retry, Snooze


class Leave(BaseException):
    """Unwinds a handler whose attempt is over. It isn't an `Exception`, so that handlers don't catch it by mistake."""


class Check(StrEnum):
    """The checks whose findings may be harmless, so that a forced replay overrules them. Notes hold the values."""

    ARGUMENTS = '"arguments"'
    """The checks of arguments and of missed results."""
    WRITES = '"writes"'
    PATCH = '"patch"'


class Exit:
    """Why an attempt ends, whatever its handler does."""

    def __init__(self) -> None:
        self.reason: BaseException | None = None
        """The outcome or the error with which the attempt ends."""
        self.rewind: Snooze | Retry | None = None
        """The outcome that keeps the handler from going on, after it has missed what a later attempt will see."""
        self.rewind_error: SafeError | None = None
        """The job's error if no attempt is left for `rewind`. A `StepError` would keep a parent waiting."""
        self.mismatch: StepError | None = None
        """The first finding that the handler has gone another way than in its earlier attempts."""
        self.stopped_by: Check | None = None
        """The check that has found `mismatch`, if a forced replay overrules it."""
        self.overruled: set[Check] = set()
        """The checks that such a replay has turned off for this run."""

    def refuse(self, why: str) -> NoReturn:
        """End the attempt, because the handler has gone another way."""
        self.mismatch = self.mismatch or StepError(why)
        self.leave(self.mismatch)

    def refuse_unless_forced(self, why: str, check: Check = Check.ARGUMENTS) -> None:
        """`refuse` for a finding that may be harmless, so that an operator can overrule it."""
        if check not in self.overruled:
            if self.mismatch is None:
                self.stopped_by = check
            self.refuse(why)

    def leave(self, why: BaseException) -> NoReturn:
        """End the attempt with an outcome or an error. The first one counts, unless a later one reports a misuse."""
        if self.reason is None or (isinstance(why, StepError) and not isinstance(self.reason, StepError)):
            self.reason = why
        raise Leave

    def replace(self, why: BaseException | None) -> None:
        """Change the reason after the handler has ended."""
        self.reason = why


def run_again() -> Snooze:
    """Return the outcome that starts the next attempt at once, without counting this one."""
    return Snooze(timedelta(0))


def is_success(end: object) -> bool:
    """Return whether a handler that ends this way has succeeded."""
    return end is None or isinstance(end, Ack | Drop)
