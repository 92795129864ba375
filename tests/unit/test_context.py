# These tests pass invalid arguments on purpose, and read private attributes.
# pyright: reportArgumentType=false, reportPrivateUsage=false
import threading
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rowlock.errors import LeaseLost, RowlockError, TransactionMisuse
from rowlock.model.attempts.batches import Batch
from rowlock.model.attempts.context import Context
from rowlock.model.attempts.stop import Stop, StopLevel, StopReason
from rowlock.worker.handler_processes.messages import fields_of
from support.stops import catches_stop

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


def context(**changes: Any) -> Context:
    values: dict[str, Any] = {
        "id": 7,
        "job": "news.publish",
        "key": "publish:1",
        "attempt": 2,
        "attempt_id": "a7",
        "max_attempts": 5,
        "deadline": NOON + timedelta(seconds=30),
        "queue": "web",
        "run_at": NOON,
    }
    return Context(**{**values, **changes})


def stop(ctx: Context, reason: StopReason | None = None) -> None:
    ctx._backend.stop = ctx._backend.stop.after(StopLevel.ASKED, reason)


def test_the_context_has_the_jobs_fields() -> None:
    # contract: R7
    ctx = context(headers={"traceparent": "00-1"})
    assert (ctx.id, ctx.job, ctx.key, ctx.queue) == (7, "news.publish", "publish:1", "web")
    assert (ctx.attempt, ctx.max_attempts) == (2, 5)
    assert (ctx.run_at, ctx.deadline) == (NOON, NOON + timedelta(seconds=30))
    assert ctx.headers == {"traceparent": "00-1"}
    assert (catches_stop(ctx), ctx.stop_reason) == (False, None)
    assert context(key=None).key is None


@pytest.mark.parametrize(
    ("stored", "read"),
    [
        (None, {}),
        ("{}", {}),
        ({}, {}),
        ('{"a": "é"}', {"a": "é"}),
        ('{"a": "é"}'.encode(), {"a": "é"}),
        ("null", {}),
        ("[]", {}),
        ("{", {}),
        ("", {}),
        (b'{"a": "\xff"}', {}),
        ('{"a": 1}', {}),
        ("[" * 100_000, {}),
        ('{"a":' * 100_000, {}),
        ("\ud800", {}),
    ],
)
def test_headers_are_a_map_of_strings_whatever_is_stored(stored: object, read: Mapping[str, str]) -> None:
    # contract: R7, C5
    ctx = context(headers=stored)
    assert ctx.headers == read
    assert ctx.headers is ctx.headers


def test_headers_are_read_only_and_the_contexts_own() -> None:
    given = {"a": "1"}
    ctx = context(headers=given)
    assert ctx.headers == {"a": "1"}
    given["a"] = "2"
    assert ctx.headers == {"a": "1"}
    with pytest.raises(TypeError):
        ctx.headers["a"] = "3"  # type: ignore[index]


def test_stop_reasons_are_strings() -> None:
    # contract: R7
    assert [str(reason) for reason in StopReason] == ["shutdown", "cancelled", "lost", "timeout"]


def test_the_reason_is_hidden_until_the_handler_is_stopped() -> None:
    # contract: R7, M6
    ctx = context()
    stop(ctx)
    assert ctx.stop_reason is None
    assert (catches_stop(ctx), ctx.stop_reason) == (True, StopReason.SHUTDOWN)
    stop(ctx, StopReason.SHUTDOWN)
    assert (catches_stop(ctx), ctx.stop_reason) == (True, StopReason.SHUTDOWN)
    stop(ctx)
    assert ctx.stop_reason is StopReason.SHUTDOWN


def test_only_a_lost_lease_overrides_the_first_stop_reason() -> None:
    # contract: R7, L3
    ctx = context()
    stop(ctx, StopReason.TIMEOUT)
    stop(ctx, StopReason.SHUTDOWN)
    assert catches_stop(ctx)
    assert ctx.stop_reason is StopReason.TIMEOUT
    stop(ctx, StopReason.LOST)
    assert ctx.stop_reason is StopReason.LOST
    stop(ctx, StopReason.CANCELLED)
    assert ctx.stop_reason is StopReason.LOST


def test_a_later_request_neither_lowers_the_level_nor_hides_a_cancel() -> None:
    late = Stop().after(StopLevel.HUNG, StopReason.TIMEOUT).after(StopLevel.ASKED, StopReason.CANCELLED)
    assert late == Stop(StopLevel.HUNG, StopReason.TIMEOUT, cancelled=True)
    assert late.after(StopLevel.INTERRUPTED, StopReason.LOST) == late._replace(reason=StopReason.LOST)


def test_a_sync_handler_sees_the_stop_on_its_thread() -> None:
    # contract: R7
    ctx, started, seen = context(), threading.Event(), list[StopReason | None]()

    def handler() -> None:
        started.set()
        while not catches_stop(ctx):
            pass
        seen.append(ctx.stop_reason)

    thread = threading.Thread(target=handler)
    thread.start()
    assert started.wait(10)
    stop(ctx, StopReason.CANCELLED)
    thread.join(10)
    assert seen == [StopReason.CANCELLED]


def test_raise_if_lost_raises_after_a_lost_lease() -> None:
    # contract: L3
    ctx = context()
    ctx.raise_if_lost()
    stop(ctx, StopReason.SHUTDOWN)
    ctx.raise_if_lost()
    stop(ctx, StopReason.LOST)
    with pytest.raises(LeaseLost, match=r"Attempt 2 no longer owns job 7 \('news\.publish'\)"):
        ctx.raise_if_lost()


@pytest.mark.parametrize("name", ["connection", "session", "aconnection", "asession"])
def test_the_transaction_is_refused_by_name(name: str) -> None:
    # contract: L8, Z1
    ctx = context()
    with pytest.raises(TransactionMisuse, match=f"{name}.*transactional=True") as caught:
        getattr(ctx, name)
    assert isinstance(caught.value, RowlockError)


def test_repr_never_shows_headers_or_key() -> None:
    # contract: S6
    ctx = context(key="S3CR3T", headers={"authorization": "S3CR3T"})
    assert ctx.headers
    assert repr(ctx) == str(ctx) == "<Context id=7 job='news.publish' attempt=2/5>"


def test_the_context_refuses_new_attributes() -> None:
    with pytest.raises(AttributeError):
        context().other = 1  # type: ignore[attr-defined]


def test_a_copy_for_another_process_has_the_batch_and_the_run_number() -> None:
    copy = Context(**fields_of(context(batch_id=7, run_number=3)))
    assert (copy.batch, copy.run_number, copy.headers) == (Batch(7), 3, {})
