"""A workflow that resumes after a kill, or in another process, repeats and skips nothing (U27, U28, U31)."""

from collections.abc import Callable

import pytest

from support.kill import KillKit
from support.resumed import STEP_ERROR
from support.waiting import wait_until

pytestmark = pytest.mark.databases("sqlite", "postgresql", reason="U28: tests/contract runs the same statements on all")
in_each_executor = pytest.mark.parametrize("executor", ["thread", "process"])
QUICK = {"poll_ms": 20, "retry_base_ms": 50}

PAYOUT = """
from support.effects import effects

def unpaid():
    return [each for each in range(41, 46) if not effects(f"paid {{each}}")]

def pay(invoice):
    if invoice == 43:
        hold("paying")
    note(f"paid {{invoice}}")

@jobs.job(name="by_position", max_attempts=3, timeout=30, executor={executor!r})
def by_position(ctx: Context) -> None:
    for number, invoice in enumerate(unpaid()):
        ctx.step(f"pay:{{number}}", pay, invoice)

@jobs.job(name="by_item", max_attempts=3, timeout=30, executor={executor!r})
def by_item(ctx: Context) -> None:
    for invoice in ctx.step("unpaid", unpaid):
        ctx.step(f"pay:{{invoice}}", pay, invoice)
"""


def ended(kit: KillKit, id: int) -> tuple[str, str | None]:
    wait_until(lambda: kit.module.app.jobs.get(id).finished_at, what=kit.story)
    job = kit.module.app.jobs.get(id)
    return job.state, job.error_class


def noted(kit: KillKit, prefix: str) -> list[str]:
    return [each.what.removeprefix(prefix) for each in kit.effects() if each.what.startswith(prefix)]


def wait_until_asleep(kit: KillKit, id: int) -> None:
    wait_until(lambda: id in [job.id for job in kit.module.app.jobs.list(state="waiting").items], what=kit.story)


@in_each_executor
@pytest.mark.parametrize("loop", ["by_position", "by_item"])
def test_a_kill_in_a_loop_over_a_shrinking_query_skips_no_item(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str, loop: str
) -> None:  # contract: U28
    kit = kill_kit(PAYOUT.format(executor=executor), beside=True, job=QUICK)
    id = getattr(kit.module, loop).enqueue().id
    worker = kit.start()
    kit.wait_for("paying")
    worker.reap()
    kit.release("paying")
    kit.start()
    if loop == "by_position":
        assert (ended(kit, id), noted(kit, "paid ")) == (("dead", STEP_ERROR), ["41", "42"])
        kit.module.app.jobs.replay(id, restart=True)
    assert (ended(kit, id)[0], noted(kit, "paid ")) == ("succeeded", ["41", "42", "43", "44", "45"])


def test_a_set_with_another_order_in_the_next_process_repeats_no_item(
    kill_kit: Callable[..., KillKit], dialect: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U28
    kit = kill_kit("""
        @jobs.job(name="mail", max_attempts=3, timeout=30)
        def mail(ctx: Context) -> None:
            for number, user in enumerate({"al", "bo", "cy", "di", "ed", "flo"}):
                ctx.step(f"mail:{number}", note, f"mail to {user}")
                if number == 2:
                    ctx.sleep("pause", "1h")
    """)
    id = kit.module.mail.enqueue().id

    def run_with_hash_seed(seed: str) -> None:
        monkeypatch.setenv("PYTHONHASHSEED", seed)
        kit.run("run", f"{kit.name}:app", "--burst").wait()

    run_with_hash_seed("1")
    kit.module.app.jobs.run_now(id)
    run_with_hash_seed("2")
    assert ended(kit, id) == ("dead", STEP_ERROR)
    assert len(noted(kit, "mail to ")) == 3


@in_each_executor
@pytest.mark.parametrize("how", ["plain", "in a transaction"])
@pytest.mark.parametrize("where", ["in the next step", "before the next step"])
def test_a_kill_repeats_an_enqueue_only_until_the_next_step_has_begun(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str, how: str, where: str
) -> None:  # contract: U27
    kit = kill_kit(
        f"""
        @jobs.job(name="payout", max_attempts=3, timeout=30, queue="payouts")
        def payout() -> None: ...

        @jobs.job(name="sale", max_attempts=3, timeout=30, executor={executor!r})
        def sale(ctx: Context) -> None:
            ctx.step("charge", list)
            if {how == "plain"}:
                payout.enqueue()
            else:
                with app.databases["default"].engine().begin() as connection:
                    payout.using(connection).enqueue()
            if {where == "before the next step"}:
                hold("enqueued")
            ctx.step("ship", hold, "enqueued")
        """,
        beside=True,
        job=QUICK,
    )
    id = kit.module.sale.enqueue().id
    worker = kit.start()
    kit.wait_for("enqueued")
    worker.reap()
    kit.release("enqueued")
    kit.start()
    assert ended(kit, id)[0] == "succeeded"
    assert len(kit.module.app.jobs.list(job="payout").items) == (1 if where == "in the next step" else 2)


@in_each_executor
def test_a_worker_without_the_patch_leaves_the_job_to_one_that_has_it(
    kill_kit: Callable[..., KillKit], dialect: str, executor: str
) -> None:  # contract: U31
    kit = kill_kit(
        f"""
        @jobs.job(name="ship", max_attempts=3, timeout=30, backoff="1h", executor={executor!r})
        def ship(ctx: Context) -> None:
            carrier = "courier" if os.path.exists("deployed") and ctx.patched("new carrier") else "rail"
            ctx.step(carrier, note, f"booked {{carrier}}")
            ctx.sleep("pack", "1h")
        """,
        job=QUICK,
    )
    jobs = kit.module.app.jobs
    (deployed := kit.folder / "deployed").touch()
    id = kit.module.ship.enqueue().id
    kit.start()
    wait_until_asleep(kit, id)
    deployed.unlink()
    jobs.run_now(id)
    wait_until(lambda: jobs.get(id).error_class, what=kit.story)
    assert jobs.get(id).state == "pending"
    deployed.touch()
    jobs.run_now(id)
    assert (ended(kit, id)[0], noted(kit, "booked ")) == ("succeeded", ["courier"])
