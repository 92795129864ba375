"""A killed job goes on after its saved steps, on a thread and in a handler process (U1, U4)."""

from collections import Counter
from collections.abc import Callable

import pytest

from support.effects import note
from support.kill import KillKit
from support.waiting import wait_until

SOURCE = """
go = Signal[int]("go")

@jobs.job(name="double", max_attempts=1, timeout=30, keep_result="1h")
def double(n: int) -> int:
    return 2 * n

@jobs.job(name="booked", max_attempts=1, timeout=30, queue="booked")
def booked() -> None: ...

@jobs.job(name="order", max_attempts=2, timeout=30, keep_result="1h", executor={executor!r})
def order(ctx: Context) -> list[int]:
    def book() -> None:
        booked.enqueue()
        hold("in the transaction", ctx)

    ctx.step("first", note, "first")
    doubled = ctx.children("children", map(double.prepare, (1, 2)))
    ctx.transaction("book", book)
    return [*doubled, ctx.wait_signal("go", go, timeout="1h"), ctx.attempt]
"""


@pytest.mark.sql("postgresql")
@pytest.mark.databases("postgresql", "sqlite", reason="U4: test_steps.py runs the same statements on MySQL and MariaDB")
@pytest.mark.parametrize("executor", ["thread", pytest.param("process", marks=pytest.mark.slow)])
def test_a_job_that_is_killed_in_a_transaction_goes_on_there(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str
) -> None:
    # contract: U1, U4, U13
    kit = kill_kit(SOURCE.format(executor=executor), beside=True, job={"poll_ms": 20})
    module = kit.module
    id = module.order.enqueue().id
    worker = kit.start()
    kit.wait_for("in the transaction")
    worker.kill()
    kit.release("in the transaction")
    kit.start()
    wait_until(lambda: module.app.jobs.explain(id).facts.get("signal") == "go", what=kit.story)
    module.order.signal(module.go, 7, id=id)
    assert module.order.wait_result(id, timeout=30) == [2, 4, 7, 1]
    assert len(kit.effects("first")) == 1
    assert Counter(each.job for each in module.app.jobs.list().items) == {"order": 1, "double": 2, "booked": 1}


@pytest.mark.databases("sqlite", reason="U5: the timer doesn't depend on the database")
def test_a_soft_timeout_counts_from_the_last_step(kill_kit: Callable[..., KillKit], dialect: str) -> None:
    # contract: U5, U13
    kit = kill_kit("""
        @jobs.job(name="slow", max_attempts=1, timeout=60, soft_timeout=4, executor="process")
        def slow(ctx: Context) -> None:
            saved = ctx.step("first", lambda: time.sleep(0.5) or time.monotonic())
            try:
                time.sleep(100)
            finally:
                note("in time" if time.monotonic() - saved >= 4 else "early")
    """)
    id = kit.module.slow.enqueue().id
    kit.start()
    wait_until(lambda: kit.module.app.jobs.get(id).error_class == "rowlock.errors.SoftTimeout", what=kit.story)
    assert kit.effects("in time")


@pytest.mark.databases("sqlite", reason="U16: test_long_workflows.py runs the same statements on the servers")
def test_a_handler_process_publishes_continues_and_names_its_step(
    kill_kit: Callable[..., KillKit], dialect: str
) -> None:
    # contract: U16, U17, U18
    kit = kill_kit("""
        from rowlock import Published

        count = Published[int]("count")

        @jobs.job(name="loop", max_attempts=2, timeout=30, keep_result="1h", executor="process")
        def loop(ctx: Context, n: int) -> int:
            ctx.publish("counted", count, n)
            ctx.step("work", note, "work")
            if n < 2:
                ctx.continue_as_new(n + 1)
            ctx.step("last", hold, "in the last step", ctx)
            return ctx.run_number
    """)
    loop = kit.module.loop
    id = loop.enqueue(0).id
    kit.start()
    kit.wait_for("in the last step")
    wait_until(lambda: "last" in kit.module.app.steps.get(id).unfinished, what=kit.story)
    kit.release("in the last step")
    assert (loop.wait_result(id, timeout=60), loop.published(kit.module.count, id=id)) == (3, 2)
    assert len(kit.effects("work")) == 3


@pytest.mark.databases("sqlite", reason="U20: test_compensations.py runs the same statements on the servers")
@pytest.mark.parametrize(
    ("executor", "how"), [("thread", "kill"), ("process", "exit"), ("process", "cancel"), ("process", "timeout")]
)
def test_a_saga_whose_only_attempt_ends_compensates_only_after_a_cancel(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str, how: str
) -> None:
    # contract: U20
    kit = kill_kit(
        f"""
        import os

        def charge(ctx):
            if {how != "cancel"}:
                os._exit(1) if {how == "exit"} else hold("charging", ctx)
            note("charging")
            while not is_asked_to_stop(ctx):
                time.sleep(0.01)
            time.sleep(1)  # longer than the overrun
            note("charged")

        @jobs.job(name="refund", max_attempts=3, timeout=30)
        def refund() -> None:
            note("refund")

        @jobs.job(name="order", max_attempts=1, timeout={5 if how == "timeout" else 30},
                  overrun=0.1, executor={executor!r})
        def order(ctx: Context) -> None:
            ctx.add_compensation("refund", refund.prepare())
            ctx.step("charge", charge, ctx)
        """,
        beside=True,
        job={"poll_ms": 20},
    )
    jobs, id = kit.module.app.jobs, kit.module.order.enqueue().id
    worker = kit.start()
    if how == "cancel":
        kit.wait_for("charging")
        jobs.cancel(id)
    elif how == "kill":
        kit.wait_for("charging")
        worker.kill()
        kit.start()
    if how != "cancel":
        wait_until(lambda: jobs.get(id).state == "dead", what=kit.story)
        assert kit.effects("refund") == []
        jobs.cancel(id)
    wait_until(lambda: jobs.get(id).compensation == "done", what=kit.story)
    assert (jobs.get(id).state, len(kit.effects("refund"))) == ("cancelled", 1)
    assert len(kit.effects("charged")) == (how == "cancel")


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_compensations_go_on_in_order_after_a_kill(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str
) -> None:
    # contract: U20
    kit = kill_kit(
        f"""
        from rowlock import Signal

        @jobs.job(name="undo", max_attempts=3, timeout=30)
        def undo(ctx: Context, what: str) -> None:
            if what == "refund" and ctx.attempt == 1:
                hold("refunding", ctx)
            note(what)

        @jobs.job(name="order", max_attempts=1, timeout=30, executor={executor!r})
        def order(ctx: Context) -> None:
            note("handler")
            ctx.add_compensation("release", undo.prepare("release"))
            ctx.add_compensation("refund", undo.prepare("refund"))
            ctx.wait_signal("approval", Signal("approval"), timeout=0)
        """,
        beside=True,
        job={"poll_ms": 20},
    )
    jobs, id = kit.module.app.jobs, kit.module.order.enqueue().id
    worker = kit.start()
    kit.wait_for("refunding")
    worker.kill()
    assert (jobs.get(id).state, kit.effects("release")) == ("pending", [])
    kit.start()
    wait_until(lambda: jobs.get(id).compensation == "done", what=kit.story)
    assert [len(kit.effects(each)) for each in ("handler", "refund", "release")] == [1, 1, 1]
    assert (jobs.get(id).state, jobs.get(id).error_class) == ("dead", "rowlock.errors.SignalTimeout")


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_the_point_of_no_return_outlasts_a_kill_and_an_early_return(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str
) -> None:
    # contract: U12, U25
    kit = kill_kit(
        f"""
        @jobs.job(name="refund", max_attempts=3, timeout=30)
        def refund() -> None:
            note("refund")

        @jobs.job(name="order", max_attempts=3, timeout=30, executor={executor!r})
        def order(ctx: Context) -> None:
            if ctx.attempt == 1:
                ctx.add_compensation("refund", refund.prepare())
                ctx.point_of_no_return()
                ctx.step("ship", hold, "shipping", ctx)
        """,
        beside=True,
        job={"poll_ms": 20},
    )
    jobs, id = kit.module.app.jobs, kit.module.order.enqueue().id
    worker = kit.start()
    kit.wait_for("shipping")
    worker.kill()
    assert jobs.cancel(job="order").refused == 1
    kit.start()
    wait_until(lambda: jobs.get(id).error_class == "rowlock.errors.StepError", what=kit.story)
    kit.release("shipping")
    jobs.replay(id)
    wait_until(lambda: jobs.get(id).state == "succeeded", what=kit.story)
    assert kit.effects("refund") == []


@pytest.mark.parametrize("executor", ["process", "thread"])
def test_a_step_that_a_kill_repeats_has_the_same_idempotency_key(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str
) -> None:
    # contract: R7
    kit = kill_kit(
        f"""
        def charge(ctx):
            note(ctx.idempotency_key)
            if ctx.attempt == 1:
                hold("charging", ctx)

        @jobs.job(name="order", max_attempts=2, timeout=30, keep_result="1h", executor={executor!r})
        def order(ctx: Context) -> str:
            ctx.step("charge", charge, ctx)
            return ctx.idempotency_key
        """,
        beside=True,
        job={"poll_ms": 20},
    )
    id = kit.module.order.enqueue().id
    worker = kit.start()
    kit.wait_for("charging")
    worker.kill()
    kit.start()
    assert len(kit.effects(kit.module.order.wait_result(id, timeout=60))) == 2


@pytest.mark.parametrize("executor", ["process", "thread"])
def test_a_deadline_outlasts_a_kill(kill_kit: Callable[..., KillKit], dialect: str, executor: str) -> None:
    # contract: U26
    kit = kill_kit(
        f"""
        @jobs.job(name="refund", max_attempts=3, timeout=30)
        def refund() -> None:
            note("refund")

        @jobs.job(name="order", max_attempts=2, timeout=30, executor={executor!r})
        def order(ctx: Context) -> None:
            ctx.add_compensation("refund", refund.prepare())
            if ctx.attempt == 1:
                ctx.cancel_after(1)
                hold("timed", ctx)
            ctx.sleep("production", "90d")
        """,
        beside=True,
        job={"poll_ms": 20},
    )
    jobs, id = kit.module.app.jobs, kit.module.order.enqueue().id
    worker = kit.start()
    kit.wait_for("timed")
    worker.kill()
    kit.start()
    wait_until(lambda: jobs.get(id).state == "cancelled", what=kit.story)
    assert (jobs.get(id).category, len(kit.effects("refund"))) == ("missed_deadline", 1)


PARALLEL = """
from support.effects import effects
from support.live import time_out

@jobs.job(name="refund", max_attempts=3, timeout=30)
def refund() -> None:
    note("refund")

@jobs.job(name="booked", max_attempts=1, timeout=30, queue="booked")
def booked() -> None: ...

@jobs.job(name="order", max_attempts=2, timeout=30)
async def order(ctx: Context, how: str) -> None:
    async def book() -> None:
        await booked.aenqueue()

    async def charge() -> None:
        await ahold("charging", ctx)
        if how == "timeout" and len(effects("charging")) == 1:
            time_out()
            await asyncio.Event().wait()
        if how == "replay" and not effects("fixed"):
            raise ConnectionError
        note("charged")

    async def pay() -> None:
        await ctx.aadd_compensation("refund", refund.prepare())
        await ctx.atransaction("book", book)
        await ctx.astep("charge", charge)

    async def pack() -> None:
        await ctx.astep("reserve", note, "reserved")
        note("packing")
        while not (effects("charged") or effects("fixed")):
            try:
                ctx.raise_if_stopping()
            except BaseException:
                note("stopped")
                raise
            await asyncio.sleep(0.01)
            if how == "replay":
                break
        await ctx.astep("pack", note, "packed")

    failure, _ = await ctx.agather(pay(), pack(), return_exceptions=True)
    note("gathered")
    if failure:
        raise failure
"""


@pytest.mark.parametrize("how", ["shutdown", "kill", "cancel", "forced cancel", "timeout", "replay"])
def test_parallel_branches_repeat_only_an_interrupted_step(
    kill_kit: Callable[..., KillKit], dialect: str, how: str
) -> None:
    # contract: U6, U20
    kit = kill_kit(PARALLEL, beside=True, job={"poll_ms": 20, "retry_base_ms": 20})
    jobs, id = kit.module.app.jobs, kit.module.order.enqueue(how).id
    worker = kit.start()
    kit.wait_for("charging")
    kit.wait_for("packing")
    if how == "kill":
        worker.kill()
    elif how == "shutdown":
        worker.term()
    elif how.endswith("cancel"):
        jobs.cancel(id, force=how == "forced cancel")
    if how in {"shutdown", "cancel"}:
        kit.wait_for("stopped")  # the charge ends after its sibling has stopped, and must still be saved
    if how != "forced cancel":
        kit.release("charging")
    if how in {"kill", "shutdown"}:
        worker.wait()
        kit.start()
    if how == "replay":
        wait_until(lambda: jobs.get(id).state == "dead", what=kit.story)
        note("fixed")
        jobs.replay(id)
    state = "cancelled" if how.endswith("cancel") else "succeeded"
    wait_until(lambda: jobs.get(id).state == state, what=kit.story)
    expected = {
        "cancel": ["charged", "refund", "reserved"],
        "forced cancel": ["reserved"],
        "replay": ["charged", "gathered", "gathered", "packed", "reserved"],
    }.get(how, ["charged", "gathered", "packed", "reserved"])
    progress = {"charging", "packing", "stopped", "fixed"}
    assert sorted(each.what for each in kit.effects() if each.what not in progress) == expected
    assert len(jobs.list(job="booked").items) == 1


TRIP = """
from rowlock.errors import StepFailed
from support.effects import effects

answer = Signal[None]("answer")
is_deployed = bool(effects("deploy"))

@jobs.job(name="release", max_attempts=3, timeout=30)
def release(id: int) -> None:
    note(f"{id} released")

@jobs.job(name="trip", max_attempts=2, timeout=30)
async def trip(ctx: Context, is_saga: bool) -> None:
    async def sold_out() -> None:
        while not effects(f"{ctx.id} booking"):
            await asyncio.sleep(0.01)
        raise Dead("sold out")

    async def book() -> None:
        note(f"{ctx.id} booking")
        if not (is_saga or is_deployed):
            await asyncio.Event().wait()  # until the group cancels it

    async def flight() -> None:
        if is_saga:
            await ctx.aadd_compensation("release", release.prepare(ctx.id))
        await ctx.astep("flight", book)

    try:
        if is_deployed and await ctx.apatched("agather"):
            await ctx.agather(ctx.astep("hotel", sold_out), flight())
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.astep("hotel", sold_out))
                group.create_task(flight())
    except* StepFailed:
        await ctx.astep("hostel", note, f"{ctx.id} hostel")
    await ctx.await_signal("answer", answer, timeout="1h")
"""


def test_a_deploy_moves_from_a_task_group_to_agather(kill_kit: Callable[..., KillKit], dialect: str) -> None:
    # contract: U12, U23
    kit = kill_kit(TRIP, job={"poll_ms": 20, "retry_base_ms": 20})
    jobs, trip = kit.module.app.jobs, kit.module.trip

    def answer(id: int) -> tuple[str, list[str]]:
        wait_until(lambda: jobs.explain(id).facts.get("signal") == "answer", what=kit.story)
        trip.signal(kit.module.answer, None, id=id)
        wait_until(lambda: jobs.get(id).state in {"succeeded", "dead"}, what=kit.story)
        return jobs.get(id).state, [each.what.split()[1] for each in kit.effects() if each.what.startswith(f"{id} ")]

    old, old_saga = trip.enqueue(False).id, trip.enqueue(True).id
    worker = kit.start()
    wait_until(lambda: len(jobs.list(state="waiting").items) == 2, what=kit.story)
    worker.term()
    worker.wait()
    note("deploy")
    kit.start()
    assert answer(old) == answer(trip.enqueue(True).id) == ("succeeded", ["booking", "hostel"])

    assert answer(old_saga) == ("dead", ["booking", "hostel"])
    assert "TaskGroup" in jobs.get(old_saga).error_summary
    jobs.cancel(old_saga)
    wait_until(lambda: jobs.get(old_saga).compensation == "done", what=kit.story)
    jobs.replay(old_saga, restart=True)
    assert answer(old_saga) == ("succeeded", ["booking", "hostel", "released", "booking", "hostel"])
