"""Run records of jobs and rows of queue tables: find the handler, decode its input, and decide what its end means."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol

from rowlock.errors import CorruptPayload
from rowlock.features.queue_tables.model.claim_forms import Lease
from rowlock.features.queue_tables.sql.candidates import UNREADABLE
from rowlock.model.backoff import Backoff
from rowlock.model.outcomes import Dead, Retry
from rowlock.model.payload.versions import SchemaMismatch
from rowlock.model.settlement import Blocked, ErrorCategory, Raised, Returned, State, decide_row
from rowlock.store.sessions.protocols import Given
from rowlock.worker.monitoring.error_log import log

if TYPE_CHECKING:
    from rowlock.features.queue_tables.model.subscription import Subscription
    from rowlock.model.settlement import End, Settlement
    from rowlock.store.database import Database
    from rowlock.store.types import Claimed


class Refused(Exception):  # noqa: N818 - it says what happens to the record
    """The record isn't run. `end` says what becomes of it."""

    def __init__(self, end: Blocked | Raised) -> None:
        super().__init__()
        self.end = end


class HandlerSpec:
    """Everything about a handler that is looked up once, and not for each record."""

    __slots__ = (
        "decode",
        "handler",
        "in_process",
        "is_async",
        "leased",
        "name",
        "overrun_s",
        "transactional",
        "wants",
    )

    name: str
    """The name of the job or subscription."""
    handler: Callable[[Any, Any], Any]
    """Calls the user's function with what `decode` returns, and the Context."""
    is_async: bool
    in_process: bool
    """Whether the handler runs in a process of its own."""
    wants: bool
    """Whether the handler takes a `Context`."""
    transactional: bool
    leased: bool
    """Whether a lease holds the record, and not a connection or this process."""
    overrun_s: float
    decode: Callable[[Any], Any]
    """Returns the input for a stored payload. Raises `CorruptPayload`, and whatever the user's code does."""


def decode(plan: HandlerSpec, payload: bytes | str) -> Any:
    """Return the input of one record. Raise `Refused`.

    If the codec can't read the payload, it is corrupt. If the user's code fails while the input is built, for example
    in a `__post_init__`, the attempt has failed.
    """
    try:
        return plan.decode(payload)
    except SchemaMismatch:
        raise Refused(Blocked(ErrorCategory.SCHEMA_MISMATCH)) from None
    except (CorruptPayload, RecursionError):
        raise Refused(Blocked(ErrorCategory.CORRUPT_PAYLOAD)) from None
    except BaseException as error:  # noqa: BLE001 - also a SystemExit only fails the attempt
        raise Refused(Raised(error)) from None


class HandlerRegistry(Protocol):
    """The handlers of one queue, and the rules for its records."""

    @property
    def db(self) -> Database:
        """The database that the records are in."""
        ...

    @property
    def batch(self) -> int | None:
        """The most records of one call of the handler. None if it takes one."""
        ...

    def plan_of(self, record: Claimed) -> HandlerSpec:
        """Return how to run the record. Raise `Refused`."""
        ...

    def decide(self, end: End, record: Claimed, jitter: float) -> Settlement:
        """Return what `end` means for the record."""
        ...


class RowHandler(HandlerSpec):
    """How the rows of a subscription are run."""

    __slots__ = ()

    def __init__(self, subscription: Subscription[Any], overrun_s: float) -> None:
        self.name = subscription.name
        self.handler = lambda row, context: subscription.handler(*subscription.arguments(row, context))
        self.is_async = subscription.is_async
        self.wants = subscription.wants_context
        self.transactional = subscription.transactional
        self.in_process = False
        self.leased = isinstance(subscription.table.claim, Lease)
        self.overrun_s = overrun_s
        self.decode = _reader(subscription)


def _reader(subscription: Subscription[Any]) -> Callable[[Any], Any]:
    def read(payload: Any) -> Any:
        if payload is UNREADABLE:
            raise CorruptPayload("a column of the row has a value that its type can't read")
        return subscription.read(payload)

    return read


class Rows:
    """The handler of a subscription, and the rules for its rows."""

    def __init__(
        self, db: Database, subscription: Subscription[Any], *, lease: timedelta, backoff: Backoff, overrun: timedelta,
        poll: timedelta,
    ) -> None:  # fmt: skip
        self.db = db
        self.subscription = subscription
        self.batch = subscription.batch_size
        self.backoff = subscription.backoff or backoff
        self.given = Given(_ms(lease), _ms(subscription.timeout), _ms(subscription.poll or poll))
        self._plan = RowHandler(subscription, overrun.total_seconds())
        self._end = "it is marked as dead" if subscription.dead_letter is None else "it goes to the dead letter"

    def plan_of(self, record: Claimed) -> HandlerSpec:
        """Return how to run a row."""
        return self._plan

    def decide(self, end: End, record: Claimed, jitter: float) -> Settlement:
        """Return what `end` means for the row."""
        subscription = self.subscription
        settlement = decide_row(
            end, id=record.id, token=record.token, attempt=record.attempt, max_attempts=record.max_attempts,
            backoff=self.backoff, jitter=jitter, gives_up=subscription.gives_up,
            on_decode_error=subscription.on_decode_error,
        )  # fmt: skip
        if isinstance(end, Blocked):
            goes = self._end if settlement.state is State.DEAD else "it is looked at again later"
            log.warning("subscription %r, row %s: %s; %s",
                        subscription.name, record.id, self._why(record.payload), goes)  # fmt: skip
        elif said := self._given_up(end, settlement):
            log.warning("subscription %r, row %s: %s", subscription.name, record.id, said)
        return settlement

    def _why(self, payload: Any) -> str:
        """Say what is wrong with the payload, without any of its values. The table has no place for that."""
        try:
            self._plan.decode(payload)
        except CorruptPayload as error:
            return str(error).partition("; ")[0]
        except RecursionError:
            pass
        return "its payload can't be read"

    def _given_up(self, end: End, settlement: Settlement) -> str | None:
        """Say that a handler gave up a row, because the table has no place for the reason. None for any other end.

        Exceptions and timeouts are logged already.
        """
        answer = end.value if isinstance(end, Returned) else end.error if isinstance(end, Raised) else None
        dies = settlement.state is State.DEAD
        if issubclass(type(answer), Dead):
            goes = self._end if dies else "that is a failed attempt, since there is no dead letter"
            return f"its handler gave it up: {settlement.summary or 'without a reason'}; {goes}"
        if dies and issubclass(type(answer), Retry):
            return f"its handler asked for another attempt after the last one; {self._end}"
        return None


def _ms(span: timedelta) -> int:
    return round(span.total_seconds() * 1000)
