"""The states of an attempt, and the transitions between them. Nearly all attempts go from OPEN straight to CLOSED."""

from enum import StrEnum, auto


class AttemptState(StrEnum):
    """The state of an attempt. A handler can outlive a closed attempt, because threads can't be killed."""

    OPEN = auto()
    """The handler waits or runs, and its result will count."""
    TIMED_OUT = auto()
    """The deadline has passed. The handler was asked to stop, and is in its grace period (`overrun`)."""
    COMMITTING = auto()
    """A transactional handler has ended, and its transaction writes the settlement."""
    COMMITTING_LOST = auto()
    """The claim appeared lost during the commit.

    A successful commit also releases the claim, so the attempt waits for the commit's result.
    """
    LOSING = auto()
    """Another thread detected that the claim is lost, and the event loop hasn't closed the attempt yet."""
    CLOSED = auto()
    """The outcome is final, and is queued in the settler or already written."""
    LOST = auto()
    """The attempt is closed because its claim was lost. Another worker may run the record."""


class Trigger(StrEnum):
    """An event that can change an attempt's state."""

    TIME_OUT = auto()
    BEGIN_COMMIT = auto()
    ABORT_COMMIT = auto()
    LOSE = auto()
    CLOSE = auto()


TRANSITIONS = {
    (AttemptState.OPEN, Trigger.CLOSE): AttemptState.CLOSED,
    (AttemptState.OPEN, Trigger.TIME_OUT): AttemptState.TIMED_OUT,
    (AttemptState.OPEN, Trigger.BEGIN_COMMIT): AttemptState.COMMITTING,
    (AttemptState.OPEN, Trigger.LOSE): AttemptState.LOSING,
    (AttemptState.TIMED_OUT, Trigger.CLOSE): AttemptState.CLOSED,
    # The handler's thread finished just in time.
    (AttemptState.TIMED_OUT, Trigger.BEGIN_COMMIT): AttemptState.COMMITTING,
    (AttemptState.TIMED_OUT, Trigger.LOSE): AttemptState.LOSING,
    (AttemptState.COMMITTING, Trigger.CLOSE): AttemptState.CLOSED,
    (AttemptState.COMMITTING, Trigger.ABORT_COMMIT): AttemptState.OPEN,
    (AttemptState.COMMITTING, Trigger.LOSE): AttemptState.COMMITTING_LOST,
    (AttemptState.COMMITTING_LOST, Trigger.CLOSE): AttemptState.LOST,
    (AttemptState.COMMITTING_LOST, Trigger.ABORT_COMMIT): AttemptState.LOSING,
    (AttemptState.LOSING, Trigger.CLOSE): AttemptState.LOST,
    (AttemptState.CLOSED, Trigger.LOSE): AttemptState.LOST,
}
"""The next state for each (state, trigger) pair. Threads race, so an unlisted trigger came too late and is ignored."""

CLOSED_STATES = frozenset({AttemptState.CLOSED, AttemptState.LOST})
LOST_STATES = frozenset({AttemptState.COMMITTING_LOST, AttemptState.LOSING, AttemptState.LOST})
HELD_STATES = frozenset(AttemptState) - CLOSED_STATES - LOST_STATES
