"""Calls that pyright and mypy both refuse, each marked, beside calls that both accept. Not run, only read."""

# pyright: reportMissingParameterType=false, reportUnknownParameterType=false, reportUnknownMemberType=false

from typing import Any, assert_type

from sqlalchemy.orm import Session

from rowlock import App, BatchEnded, Context, Retry, Signal
from rowlock.errors import JobFailed, StepFailed

app = App(max_attempts=5, timeout="30s")


@app.job
def send(order: int, language: str = "en", *, copy: bool = False) -> bool:
    return True


@app.job(timeout="5m")
async def deliver(ctx: Context, customer: int, body: dict[str, Any]) -> None: ...


@app.job
def bare(ctx: Context, customer: int, body: Any = None) -> bool:
    return True


@app.job(queue="hooks")
def hook(body: dict[str, Any], /, *ids: int, **labels: str) -> None: ...


@app.job
def finish(ended: BatchEnded, order: int) -> None: ...


@app.job
def untyped(user, language="en"): ...


@app.job(timeout=5)
def half_typed(ctx: Context, user, size: int = 1): ...


async def calls(session: Session) -> None:
    send.enqueue(7, language="de")
    send.using(session, key=7, delay="5m").enqueue(order=7, copy=True)
    send.enqueue_many([1, 2, send.prepare(3, "de")])
    await deliver.aenqueue(3, {})
    bare.enqueue(3, body=[])
    hook.enqueue({}, 1, 2, colour="red")
    untyped.enqueue(7, language="de")
    untyped.enqueue_many([7])
    half_typed.enqueue("ann", size=2)
    app.enqueue_many([send.prepare(7), deliver.prepare(3, {})], connection=session)
    app.declared_jobs["shop.send"].enqueue(7)
    app.batch(then=finish.prepare(order=7))

    send(7)  # error
    send.enqueue("7")  # error
    send.enqueue()  # error
    send.enqueue(7, "de", True)  # error
    send.enqueue(7, connection=session)  # error
    send.using(session).enqueue(7, copy=1.5)  # error
    send.using(dealy=5)  # error
    send.enqueue_many(["7"])  # error
    send.prepare(7, 8)  # error
    await deliver.aenqueue("3", {})  # error
    deliver.enqueue(3)  # error
    deliver.enqueue(3, {}, 4)  # error
    bare.enqueue("3")  # error
    hook.enqueue({}, "1")  # error
    hook.enqueue({}, colour=1)  # error
    finish.prepare()  # error
    app.enqueue_many([send])  # error


approval = Signal[int]("approval")


@app.job(keep_result="1h")
async def words(ctx: Context, count: int) -> list[str] | Retry:
    return []


def length(text: str) -> int:
    return len(text)


async def with_steps(ctx: Context) -> None:
    assert_type(ctx.step("a", length, "x"), int)
    assert_type(ctx.transaction("b", length, text="x"), int)
    assert_type(await ctx.astep("c", deliver.handler, ctx, 1, {}), None)
    assert_type(ctx.wait_signal("d", approval, timeout="3d"), int)
    assert_type(ctx.child("e", send.using(priority=1).prepare(7)), bool)
    assert_type(await ctx.achild("f", words.prepare(1)), list[str])
    assert_type(ctx.children("g", (send.prepare(n) for n in range(3))), list[bool])
    assert_type(ctx.children("h", [words.prepare(1)]), list[list[str]])
    assert_type(ctx.children("i", [send.prepare(1)], return_exceptions=True), list[bool | JobFailed])
    assert_type(await ctx.agather(ctx.apatched("o"), ctx.apatched("p")), list[bool])
    assert_type(await ctx.agather(ctx.apatched("q"), return_exceptions=True), list[bool | StepFailed])
    await ctx.agather([ctx.apatched("r")])  # error
    send.using(key=7).signal(approval, 1)
    send.signal(approval, "yes", id=7)  # error
    ctx.step("j", length, 1)  # error
    await ctx.astep("k", length, "x")  # error
    ctx.wait_signal("l", approval)  # error
    ctx.child("m", send.prepare("7"))  # error
    ctx.child("n", send.enqueue(7))  # error
