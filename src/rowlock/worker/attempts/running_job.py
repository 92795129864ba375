"""What the steps of a job need from its attempt."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from rowlock.model.attempts.context import Context, ContextBackend
from rowlock.store.connections.database import Database
from rowlock.store.connections.handler_pool import HandlerPool
from rowlock.store.connections.handler_transaction import HandlerTransaction
from rowlock.store.types.claims import Claimed


class StepFlag(Enum):
    """What steps report to their attempt, also from a handler process."""

    STEPS = auto()
    """The job has steps, so a cancel stops it between them."""
    CHECKPOINT = auto()
    """A step was saved, so the attempt's number and its timeout start again."""
    SAGA = auto()
    """The job is a saga, or is about to become one."""
    DECIDED = auto()
    """The handler has ended with a step's failure that counts like `Dead`, such as a `SignalTimeout`."""
    ROLLED_BACK = auto()
    """The handler has ended with the `Dead` of a step's transaction, whose writes are gone."""
    OUTAGE = auto()
    """An outage has aborted a transaction."""
    DISCONNECT = auto()
    """A transaction has lost its connection. The worker's other connections tell whether that was an outage."""


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A claimed job whose handler runs in this process, which is a worker or a handler process."""

    db: Database
    record: Claimed
    context: Context
    handler_pool: HandlerPool
    """The connections for transactions."""
    origin: object
    """The handler's own task, or else its thread."""
    backend: ContextBackend[HandlerTransaction]
    """Setting its `transaction` makes `ctx.connection` and enqueues use that."""
    report: Callable[[StepFlag], None]
    restart_timeout: Callable[[], None]
    """Restarts only the timeout. Only async handlers need this, and they don't run in handler processes."""
