"""What the steps of a job need from its attempt."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rowlock.model.context import Context
    from rowlock.store.database import Database
    from rowlock.store.sessions.handler_pool import Handlers
    from rowlock.store.sessions.handler_transaction import HandlerTransaction
    from rowlock.store.types import Claimed


class Fact(Enum):
    """What steps report to their attempt, also from a handler process."""

    CHECKPOINT = auto()
    """A step was saved, so the attempt's number and its timeout start again."""
    MAY_NOT_END = auto()
    """The store may defer the job's end. See `store/jobs/endings.py`."""
    STEP_FAILED = auto()
    """The handler has ended with a step's final failure."""


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A claimed job whose handler runs in this process, which is a worker or a handler process."""

    db: Database
    record: Claimed
    context: Context
    handlers: Handlers
    """The connections for transactions."""
    origin: object
    """The handler's own task, or else its thread."""
    join: Callable[[HandlerTransaction | None], None]
    """Makes `ctx.connection` and enqueues use a transaction. None ends that."""
    report: Callable[[Fact], None]
    restart_timeout: Callable[[], None] = lambda: None
    """Restarts only the timeout. Only async handlers need this, and they don't run in handler processes."""
