"""Generated handlers take the same branches, wherever they are interrupted (U5, U6, U12, U20).

A program is a tree of nodes. It runs once without an interruption, and then once for each of its checkpoints, with a
crash just before that checkpoint's write. A third set of runs is cancelled after that crash, and must compensate.
No run may take unchanged code for changed code.
`ROWLOCK_TEST_PROGRAMS=500` tries more programs.
"""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from rowlock import Context, Dead, Retry, Signal, Snooze
from rowlock.errors import StepFailed
from rowlock.features.steps import sql
from support.live import hang_until_timeout
from support.shop import Shop, only_logic, open_shop
from support.waiting import wait_until_async

shop = pytest.fixture(open_shop)
go = Signal[int]("go")
Node = tuple[Any, ...]

calls = st.tuples(st.sampled_from(["astep", "atransaction"]), st.sampled_from(["ok", "ok", "flaky", "dead", "retry"]))
cancellations = st.tuples(st.sampled_from(["timeout", "race", "group"]))
waits = st.tuples(st.sampled_from(["sleep", "signal", "no signal", "child", "dead child"]))
markers = st.tuples(st.sampled_from(["add", "add and drop", "patched"]))
aborts = st.tuples(st.just("abort"), st.sampled_from(["cancel", "deadline"]), st.integers(0, 2))


def sequences(nodes: st.SearchStrategy[Node], size: int) -> st.SearchStrategy[Node]:
    return st.lists(nodes, min_size=1, max_size=size).map(lambda some: ("all", *some))


def with_try(nodes: st.SearchStrategy[Node]) -> st.SearchStrategy[Node]:
    return nodes | st.tuples(st.just("try"), nodes, nodes)


branches = sequences(with_try(calls | cancellations | markers), 2)
parts = st.one_of(calls, cancellations, waits, waits, markers, st.tuples(st.just("gather"), branches, branches))
blips = st.just(("blip",))
backgrounds = st.tuples(st.just("background"), sequences(calls | markers | blips, 3))
cleanups = st.tuples(st.just("finally"), sequences(parts | blips, 3))
programs = st.tuples(
    st.just("all"),
    sequences(with_try(parts | backgrounds | cleanups), 3),
    aborts | calls,
)


@dataclass
class Run:
    """One job, and what its functions and its last attempt have seen."""

    program: Node
    crash_at: int = 0
    cancels: bool = False
    was_cancelled: bool = False
    """False if the crashed attempt was ending anyway, so that the next one came before the cancel."""
    writes: int = 0
    crashed: str | None = None
    """The token of the attempt that has crashed."""
    called: list[tuple[str, tuple[Any, ...]]] = field(default_factory=list)
    """Each call's step, and what its branch had seen before."""
    seen: list[Any] = field(default_factory=list)
    passed: set[str] = field(default_factory=set)
    """The steps after which their branch has called another function."""
    repeated: list[str] = field(default_factory=list)
    undone: list[str] = field(default_factory=list)
    blips: set[str] = field(default_factory=set)
    """The places outside of steps that have raised their one error."""

    @property
    def effects(self) -> set[Any]:
        return {each for each in self.called if not each[0].endswith("hang")}


class Interpreter:
    """One attempt of a program. `seen` has a (step, what it gave) for each step of a branch so far."""

    def __init__(self, shop: Shop, ctx: Context, run: Run, undo: Any) -> None:
        self.shop, self.ctx, self.run, self.undo = shop, ctx, run, undo

    async def handle(self) -> None:
        seen = self.run.seen = []
        # This also reads the steps, which a short timeout could interrupt.
        await self.marker("add", "first")
        with suppress(StepFailed):
            await self.node(self.run.program, "", seen)

    async def marker(self, kind: str, name: str) -> None:
        if kind == "patched":
            await self.ctx.apatched(name)
            return
        await self.ctx.aadd_compensation(name, self.undo.prepare(self.ctx.id, name))
        if kind == "add and drop":
            await self.ctx.adrop_compensation(name)

    async def function(self, name: str, behaviour: str, before: tuple[Any, ...], caller: Any) -> str:
        run = self.run
        is_first = all(name != other for other, _ in run.called)
        run.called.append((name, before))
        run.repeated += [name] * (name in run.passed)
        run.passed |= {step for step, _ in before}
        if behaviour == "cancel":
            self.shop.t.jobs.cancel(self.ctx.id)
            self.shop.t.advance(0.001)
        if behaviour in {"deadline", "cancel"}:
            await hang_until_timeout()
        if behaviour == "hang":  # a crash ends it, or the ending attempt would wait for it until the job's timeout
            await wait_until_async(lambda: run.crashed == self.ctx.attempt_id)
        if behaviour == "outlast":  # a saga lets this finish after its group has failed
            await wait_until_async(caller.cancelling)
        if behaviour == "dead":
            raise Dead("no")
        if behaviour == "retry" or (behaviour == "flaky" and is_first and self.ctx.attempt == 1):
            raise Retry
        return name

    async def observe(self, name: str, step: Any, seen: list[Any]) -> None:
        try:
            seen.append((name, repr(await step)))
        except StepFailed as error:
            seen.append((name, (type(error), error.error_class, type(error.__cause__))))
            raise

    async def call(self, method: str, name: str, behaviour: str, seen: list[Any]) -> None:
        name += " hang" * (behaviour in {"hang", "outlast"})
        step = getattr(self.ctx, method)(name, self.function, name, behaviour, tuple(seen), asyncio.current_task())
        await self.observe(name, step, seen)

    async def gather(self, branches: list[Any], name: str, seen: list[Any]) -> None:
        each = [list(seen) for _ in branches]
        runs = (self.node(node, f"{name}/{n}", each[n]) for n, node in enumerate(branches))
        errors = [error for error in await asyncio.gather(*runs, return_exceptions=True) if error]
        seen += [item for branch in each for item in branch[len(seen) :]]
        if errors:  # first those that end the attempt
            raise min(errors, key=lambda error: isinstance(error, StepFailed))

    async def cancellation(self, kind: str, name: str, seen: list[Any]) -> None:
        hanging = self.call("astep", name, "outlast" if kind == "group" else "hang", list(seen))
        if kind == "timeout":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(hanging, 0.005)
        elif kind == "race":
            tasks = [asyncio.create_task(hanging), asyncio.create_task(self.call("astep", name, "ok", seen))]
            done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
            await asyncio.gather(*done)
        else:
            with suppress(BaseExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(hanging)
                    group.create_task(self.call("astep", name, "dead", seen))
        seen.append((f"{name} hang", "cancelled"))

    async def background(self, body: Node, name: str, seen: list[Any]) -> None:
        """Take a step in another task. It is the newest when it is saved, but later attempts come to it last."""
        step = partial(self.call, "astep", f"{name}/background", "ok", list(seen))
        if is_first := not any(each == f"{name}/background" for each, _ in self.run.called):
            await asyncio.create_task(step())
        with suppress(StepFailed):
            await self.node(body, name, seen)
        if not is_first:
            await asyncio.create_task(step())

    def wait(self, kind: str, name: str) -> Any:
        if kind.endswith("signal"):
            return self.ctx.await_signal(name, go if kind == "signal" else Signal("no"), timeout=1)
        if kind.endswith("child"):
            return self.ctx.achild(name, self.shop.day.prepare(1 if kind == "child" else 2))
        return self.ctx.asleep(name, 1)

    async def node(self, node: Node, name: str, seen: list[Any]) -> None:  # noqa: C901 - one case for each kind
        match node:
            case ("all", *parts):
                for n, part in enumerate(parts):
                    await self.node(part, f"{name}/{n}", seen)
            case ("try", body, otherwise):
                try:
                    await self.node(body, f"{name}/try", seen)
                except StepFailed:
                    await self.node(otherwise, f"{name}/except", seen)
            case ("finally", body):
                try:
                    await self.node(body, f"{name}/try", seen)
                finally:
                    await self.call("astep", f"{name}/finally", "ok", seen)
            case ("background", body):
                await self.background(body, name, seen)
            case ("blip",):
                if name not in self.run.blips and self.ctx.attempt == 1:
                    self.run.blips.add(name)
                    raise ConnectionError
            case ("gather", *parts):
                await self.gather(parts, name, seen)
            case ("abort", how, others):
                await self.gather([("astep", how), *[("astep", "hang")] * others], name, seen)
            case ("add" | "add and drop" | "patched" as kind,):
                await self.marker(kind, name)
            case ("timeout" | "race" | "group" as kind,):
                await self.cancellation(kind, name, seen)
            case (kind,):
                await self.observe(name, self.wait(kind, name), seen)
            case (method, behaviour):
                await self.call(method, name, behaviour, seen)


class Workflows:
    """A job that runs programs, and crashes where their `Run` says."""

    def __init__(self, shop: Shop) -> None:
        self.t, self.runs, self._save = shop.t, dict[int, Run](), sql.save
        shop.broken = {2}

        @shop.job()
        def undo(id: int, name: str) -> None:
            self.runs[id].undone.append(name)

        @shop.job()
        async def workflow(ctx: Context) -> None:
            await Interpreter(shop, ctx, self.runs[ctx.id], undo).handle()

        self.job = workflow

    def save(self, conn: Any, db: Any, record: Any, step: Any) -> None:
        run = self.runs[record.id]
        run.writes += 1
        if run.writes == run.crash_at:
            run.crashed = record.token
        if run.crashed == record.token:  # like a crash, but without using an attempt, which can change an outcome
            raise Snooze(3600 if run.cancels else 0)
        self._save(conn, db, record, step)

    def finish(self, some: list[Run]) -> list[str]:
        """Run a job for each of these to its end, and return their states."""
        t, ids = self.t, [self.job.enqueue().id for _ in some]
        runs = self.runs = dict(zip(ids, some, strict=True))
        for id in ids:
            for number in range(str(runs[id].program).count("'signal'")):
                self.job.signal(go, number, id=id)
        for _ in range(30):
            t.drain()
            if not (left := t.jobs.list(job="workflow", state="pending").items):
                return [t.jobs.get(id).state for id in ids]
            for job in left:
                if (
                    runs[job.id].cancels
                    and runs[job.id].crashed
                    and timedelta(minutes=50) < (job.run_at or t.now) - t.now < timedelta(days=1)
                ):
                    runs[job.id].called.clear()
                    runs[job.id].was_cancelled = True
                    t.jobs.cancel(job.id)
            t.advance(minutes=10)
        raise AssertionError(f"these never end: {[runs[job.id] for job in left]}")

    def owed(self, run: Run) -> list[str]:
        """Return the compensations that a run's job has added and not dropped, newest first."""
        [id] = [id for id, each in self.runs.items() if each is run]
        steps = self.t.app.steps.get(id).steps[::-1]
        dropped = {step.name for step in steps if step.kind == "drop"}
        return [step.name for step in steps if step.kind == "compensation" and step.name not in dropped]


@only_logic
@pytest.mark.rest
def test_a_handler_takes_the_same_branches_wherever_it_is_interrupted(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U5, U6, U12, U20
    workflows = Workflows(shop)
    finish = workflows.finish
    monkeypatch.setattr(sql, "save", workflows.save)

    @settings(
        max_examples=int(os.environ.get("ROWLOCK_TEST_PROGRAMS", "8")),
        derandomize=True,
        phases=[Phase.explicit, Phase.generate],
    )
    @given(programs)
    @example(("all", ("race",), ("group",), ("timeout",), ("sleep",), ("abort", "cancel", 1)))
    @example(("all", ("try", ("astep", "retry"), ("child",)), ("signal",), ("abort", "deadline", 1)))
    @example(("all", ("try", ("gather", ("astep", "dead"), ("atransaction", "flaky")), ("no signal",))))
    @example(("all", ("gather", ("add",), ("add and drop",)), ("patched",), ("sleep",), ("add",), ("dead child",)))
    @example(("all", ("background", ("all", ("astep", "ok"), ("add",))), ("finally", ("astep", "dead"))))
    @example(("finally", ("all", ("blip",), ("astep", "ok"), ("sleep",), ("blip",), ("timeout",))))
    def check(program: Node) -> None:
        [state] = finish([plain := Run(program)])
        assert (plain.repeated, plain.undone) == ([], workflows.owed(plain) if state == "cancelled" else [])
        crashes = [Run(program, number + 1) for number in range(plain.writes)]
        for run, end in zip(crashes, finish(crashes), strict=True):
            assert (end, run.seen, run.effects, run.repeated) == (state, plain.seen, plain.effects, []), run.crash_at
            assert sorted(run.undone) == sorted(plain.undone), run.crash_at

        if state == "succeeded":
            stopped = [Run(program, number + 1, cancels=True) for number in range(plain.writes)]
            for run, end in zip(stopped, finish(stopped), strict=True):
                if run.was_cancelled:
                    assert (end, run.called, run.undone) == ("cancelled", [], workflows.owed(run)), run.crash_at
            assert stopped[0].was_cancelled
        assert not shop.t.jobs.list(error_class="rowlock.errors.StepError").items

    check()
