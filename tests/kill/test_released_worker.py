"""A worker of each released version runs on the newest tables, beside a new worker (S1). Its source comes from git."""

from collections import Counter
from pathlib import Path

import pytest

from rowlock import State
from support import released
from support.kill import KillKit, Worker
from support.waiting import BOUND, wait_until

pytestmark = [pytest.mark.new_database, released.every_version]

PROGRAM = """
import rowlock
print("source:", rowlock.__file__)

@jobs.job(name="plain", max_attempts=3, timeout=60, keep_result="1h")
def plain(ctx: Context, number: int) -> int:
    note("plain", ctx)
    time.sleep(0.05)
    return number * 2

@jobs.job(name="workflow", max_attempts=3, timeout=60, keep_result="1h")
def workflow(ctx: Context, number: int) -> int:
    for part in (1, 2):
        ctx.step(f"part:{part}", lambda: note(f"part {part}", ctx))
        ctx.sleep(f"pause:{part}", 0.1)
    return ctx.child("double", plain.prepare(number))

@jobs.job(name="held", max_attempts=3, timeout=60)
def held(ctx: Context, point: str) -> None:
    ctx.step("before", lambda: note("before", ctx))
    hold(point, ctx)
"""


@pytest.fixture
def kit(kill_kit, database) -> KillKit:
    return kill_kit(PROGRAM, database, beside=True, job={"workers": 2, "poll_ms": 50})


@pytest.fixture
def start_old(kit: KillKit, tmp_path: Path, version: str):
    source = released.source(version, tmp_path)

    def start() -> Worker:
        worker = kit.run("run", f"{kit.name}:app", source=source).ready()
        assert f"source: {source}" in worker.stderr
        return worker

    return start


def wait_for_success(kit: KillKit, ids: list[int]) -> None:
    wait_until(lambda: all(kit.module.app.jobs.get(id).state is State.SUCCEEDED for id in ids), BOUND, kit.story)


@pytest.mark.parametrize("creator", ["old", "new"])
def test_both_versions_share_the_work(kit: KillKit, start_old, creator: str) -> None:
    # contract: S1
    if creator == "new":
        kit.module.app.migrate()
    old = start_old()
    new = kit.start().ready()  # this migrates the old worker's tables while it runs
    assert kit.fork("migrate", f"{kit.name}:app", "--check").wait() == 0

    plain = {kit.module.plain.enqueue(number).id: number for number in range(30)}
    workflows = {kit.module.workflow.enqueue(number).id: number for number in range(20)}
    wait_for_success(kit, [*plain, *workflows])

    assert all(kit.module.plain.result(id) == number * 2 for id, number in plain.items())
    assert all(kit.module.workflow.result(id) == number * 2 for id, number in workflows.items())
    assert Counter(each.what for each in kit.effects()) == {"plain": 50, "part 1": 20, "part 2": 20}
    assert {each.pid for each in kit.effects()} == {old.pid, new.pid}
    for worker in (old, new):
        worker.term()
        assert worker.wait() == 0
        assert "Traceback" not in worker.stderr


@pytest.mark.parametrize("killed", ["old", "new"])
def test_each_version_finishes_what_the_other_was_killed_in(kit: KillKit, start_old, killed: str) -> None:
    # contract: S1
    def start_new() -> Worker:
        return kit.start().ready()

    start_first, start_second = (start_old, start_new) if killed == "old" else (start_new, start_old)
    first = start_first()
    id = kit.module.held.enqueue("middle").id
    kit.wait_for("middle")
    first.kill()
    kit.release("middle")
    second = start_second()

    wait_for_success(kit, [id])
    assert [(each.what, each.pid) for each in kit.effects()] == [
        ("before", first.pid),
        ("middle", first.pid),
        ("middle", second.pid),
    ]
