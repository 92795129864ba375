"""An attempt ends whatever its handler's exception does when Rowlock looks at it (R8)."""

from collections.abc import Callable
from typing import Any, NoReturn

import pytest

from rowlock import Context, Dead
from support.live import Live


def explode(*_: object) -> NoReturn:
    raise RuntimeError("S3CR3T")


def nested(depth: int) -> Exception:
    errors: Exception = ValueError()
    for _ in range(depth):
        errors = ExceptionGroup("rows", [errors, ValueError()])
    return errors


def broken(base: type[Exception], name: str, *args: object) -> Exception:
    """Return an exception whose attribute `name` can't be read."""
    return type("Broken", (base,), {name: property(explode, lambda *_: None)})(*args)


def with_reason(reason: object) -> Dead:
    dead = Dead("")
    dead.reason = reason
    return dead


ERRORS: dict[str, Callable[[], Exception]] = {
    "class": lambda: broken(Exception, "__class__"),
    "dict": lambda: broken(Exception, "__dict__"),
    "cause": lambda: broken(Exception, "__cause__"),
    "members": lambda: broken(ExceptionGroup, "exceptions", "rows", [ValueError()]),
    "unreadable reason": lambda: broken(Dead, "reason", "no"),
    "reason without text": lambda: with_reason(object()),
    "reason with NUL": lambda: with_reason("a\0b" * 1000),
}
KINDS = pytest.mark.parametrize("kind", ["sync", "async", "transactional", "async transactional", "steps"])


async def end_of(live: Live, kind: str, error: Callable[[], Exception]) -> Any:
    def work(ctx: Context) -> None:
        if kind == "steps":
            ctx.step("first", int)
        raise error()

    async def awork() -> None:
        raise error()

    declare = live.jobs.job(name="work", max_attempts=1, timeout=600, transactional="transactional" in kind)
    job = declare(awork if "async" in kind else work)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert not live.events_of("lost")
    return record


@pytest.fixture(autouse=True)
def _no_log_capture(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep pytest from failing the test if its own handler can't format an exception."""
    monkeypatch.setattr("_pytest.logging.LogCaptureHandler.handleError", lambda *_: None)


@KINDS
async def test_a_group_deeper_than_the_recursion_limit_fails_its_job(live: Live, kind: str) -> None:  # contract: R8
    record = await end_of(live, kind, lambda: nested(1500))
    assert (record.state, record.error_class) == ("dead", "ExceptionGroup")


@KINDS
@pytest.mark.parametrize("name", ERRORS)
async def test_a_broken_exception_fails_its_job(live: Live, kind: str, name: str) -> None:  # contract: R8, S6
    record = await end_of(live, kind, ERRORS[name])
    assert record.state == "dead"
    assert "S3CR3T" not in (record.error_summary or "")
