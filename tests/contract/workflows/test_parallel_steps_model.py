"""Random programs with `ctx.agather` get the same results in every attempt, also across a deploy (U6, U20, U23).

A branch has steps, compensations, patches, pauses and nested calls. Up to two steps fail for good. In the second run,
one step is retried, and that retry has new code, in which another step is renamed under `ctx.patched`.
The last test adds timeouts, reactions and a semaphore, and replays each job after its services are fixed.
`ROWLOCK_TEST_PROGRAMS=500` tries more programs.
"""

import asyncio
import os
from collections import Counter
from random import Random
from typing import Any, NamedTuple

import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from support.shop import Shop, only_logic, open_shop
from support.waiting import work_for

shop = pytest.fixture(open_shop)
KINDS = ["step"] * 4 + ["compensation", "patch", "pause", "pause", "gather"]
FAULTS = ["dead", "dead", "down", "down once", "slow", "slow", "slow once"]
REACTIONS = [None] * 9 + ["skip", "wrap", "finally", "fallback", "refund", "later fallback", "later refund"]
SEEDS = range(int(os.environ.get("ROWLOCK_TEST_PROGRAMS", "40")))


class Node(NamedTuple):
    kind: str
    name: str
    seconds: float
    branches: list[list[Node]]
    return_exceptions: bool


class Run:
    """One random program, and what its job has done."""

    def __init__(self, seed: int, *, has_deploy: bool) -> None:
        self.random = Random(seed)
        self.steps: list[str] = []
        self.root = self.generate("gather", "root")
        self.failing = self.random.sample(self.steps, self.random.randint(0, 2))
        self.catches = self.random.random() < 0.7
        self.retried, self.renamed = self.random.sample(self.steps, 2) if has_deploy else (None, None)
        self.is_deployed = False
        self.views: list[Any] = []
        """What the outermost call has returned or raised, in each attempt that got past it."""
        self.effects: list[str] = []
        self.answers: dict[str, set[bool]] = {}

    def generate(self, kind: str, name: str) -> Node:
        random, branches = self.random, []
        if kind == "step":
            self.steps.append(name)
        for branch in range(random.randint(2, 3) if kind == "gather" else 0):
            kinds = ["step", *random.choices(KINDS if name.count("/") < 2 else KINDS[:-1], k=random.randint(0, 3))]
            random.shuffle(kinds)
            branches.append([self.generate(each, f"{name}/{branch}.{n}") for n, each in enumerate(kinds)])
        return Node(kind, name, random.choice([0, 0.002, 0.01]), branches, random.random() < 0.5)

    def predict(self, node: Node, effects: list[str]) -> Any:
        """Return what a node gives if its branches run one after the other, and note its effects."""
        if node.kind in {"step", "compensation"}:
            effects.append(node.name)
        if node.name in self.failing:
            raise StepFailed("no", node.name)
        if node.kind != "gather":
            return node.name
        results: list[Any] = []
        for branch in node.branches:
            try:
                results.append([self.predict(each, effects) for each in branch])
            except StepFailed as error:
                results.append(error)
        failures = [each for each in results if isinstance(each, StepFailed)]
        if failures and not node.return_exceptions:
            raise failures[0]
        return [view_of(each) for each in results]


def view_of(result: Any) -> Any:
    return f"{result.step.removesuffix(' renamed')} has failed" if isinstance(result, StepFailed) else result


class Interpreter:
    """One attempt of a program."""

    def __init__(self, ctx: Context, run: Run, undo: Any) -> None:
        self.ctx, self.run, self.undo = ctx, run, undo
        self.has_new_code = run.is_deployed

    async def handle(self) -> None:
        try:
            self.run.views.append(await self.node(self.run.root))
        except StepFailed as error:
            self.run.views.append(view_of(error))
            if not self.run.catches:
                raise
        await self.ctx.astep("fallback", list)
        await self.ctx.asleep("wait", 1)
        raise Dead("so that it compensates")

    async def function(self, node: Node) -> str:
        run = self.run
        await work_for(node.seconds)
        if node.name == run.retried and not run.is_deployed:
            run.is_deployed = True
            raise ConnectionError
        run.effects.append(node.name)
        if node.name in run.failing:
            raise Dead("no")
        return node.name

    async def branch(self, nodes: list[Node]) -> list[Any]:
        return [await self.node(each) for each in nodes]

    async def node(self, node: Node) -> Any:
        ctx, name = self.ctx, node.name
        match node.kind:
            case "step":
                if self.has_new_code and name == self.run.renamed and await ctx.apatched("rename"):
                    name += " renamed"
                return await ctx.astep(name, self.function, node)
            case "gather":
                results = await ctx.agather(*map(self.branch, node.branches), return_exceptions=node.return_exceptions)
                return [view_of(each) for each in results]
            case "compensation":
                await ctx.aadd_compensation(name, self.undo.prepare(ctx.id, name))
            case "patch":
                self.run.answers.setdefault(name, set()).add(await ctx.apatched(name))
            case _:
                await work_for(node.seconds)
        return name


@only_logic
@pytest.mark.rest
@pytest.mark.parametrize("has_deploy", [True, False])
def test_every_attempt_gets_the_same_results_and_nothing_runs_twice(
    shop: Shop, has_deploy: bool, caplog: pytest.LogCaptureFixture
) -> None:  # contract: U6, U20, U23
    runs: dict[int, Run] = {}

    @shop.job()
    def undo(id: int, name: str) -> None:
        runs[id].effects.append(name)

    @shop.job()
    async def workflow(ctx: Context) -> None:
        await Interpreter(ctx, runs[ctx.id], undo).handle()

    for seed in SEEDS:
        id = workflow.enqueue().id
        run = runs[id] = Run(seed, has_deploy=has_deploy)
        effects: list[str] = []
        try:
            view, attempts = run.predict(run.root, effects), 2
        except StepFailed as error:
            view, attempts = view_of(error), 2 if run.catches else 1
        assert (shop.run(id, 4), run.views) == ("dead", [view] * attempts), seed
        assert sorted(run.effects) == sorted(effects), seed
        assert all(len(answers) == 1 for answers in run.answers.values()), seed
    assert "TaskGroup" not in caplog.text


# --- replays --------------------------------------------------------------------------------------------------------


class Outage:
    """A random program whose services are broken, and what its job has done."""

    def __init__(self, seed: int) -> None:
        run = Run(seed, has_deploy=False)
        self.root, self.random = run.root, run.random
        broken = self.random.sample(run.steps, self.random.randint(1, min(4, len(run.steps))))
        self.faults = {name: self.random.choice(FAULTS) for name in broken}
        self.uses_wait_for = self.random.random() < 0.5
        self.concurrency = self.random.choice([1, 2, 3, 99])
        self.reactions = {name: self.random.choice(REACTIONS) for name in names_in(self.root)}
        self.finished = Counter[str]()
        self.replaced: set[str] = set()
        """The steps for which an `except` block has run a fallback or a refund."""


def names_in(node: Node) -> list[str]:
    return [node.name, *(name for branch in node.branches for each in branch for name in names_in(each))]


class OutageInterpreter:
    """One attempt of such a program. It adds no compensation, because a saga that has compensated can't go on."""

    def __init__(self, ctx: Context, outage: Outage, cancelled: set[str]) -> None:
        self.ctx, self.outage, self.cancelled = ctx, outage, cancelled
        self.semaphore = asyncio.Semaphore(outage.concurrency)

    async def function(self, node: Node, fault: str) -> None:
        await (asyncio.Event().wait() if fault.startswith("slow") else work_for(node.seconds))
        if fault:
            raise Dead("no") if fault == "dead" else ConnectionError
        self.outage.finished[node.name] += 1

    async def step(self, node: Node) -> None:
        faults = self.outage.faults
        fault = faults.pop(node.name) if faults.get(node.name, "").endswith("once") else faults.get(node.name, "")
        # Only a step that would never end gets a timeout, so that a slow machine cancels no other.
        timeout = 0.02 if fault.startswith("slow") or node.name in self.cancelled else None
        if self.outage.uses_wait_for:
            await asyncio.wait_for(self.ctx.astep(node.name, self.function, node, fault), timeout)
        else:
            async with asyncio.timeout(timeout):
                await self.ctx.astep(node.name, self.function, node, fault)

    async def work(self, node: Node) -> None:
        match node.kind:
            case "step":
                async with self.semaphore:
                    await self.step(node)
            case "gather":
                await self.ctx.agather(*map(self.branch, node.branches), return_exceptions=node.return_exceptions)
            case "patch":
                await self.ctx.apatched(node.name)
            case _:
                await work_for(node.seconds)

    async def branch(self, nodes: list[Node]) -> None:
        for node in nodes:
            await self.node(node)

    async def react(self, node: Node) -> None:
        name = f"reaction to {node.name}"
        await self.ctx.astep(name, lambda: self.outage.finished.update([name]))

    async def node(self, node: Node) -> None:
        reaction = self.outage.reactions[node.name]
        try:
            await self.work(node)
        except (StepFailed, TimeoutError) as error:
            failure = error
            if reaction == "wrap":
                raise Dead("wrapped") from error
            if reaction in {"fallback", "refund"}:
                await self.react(node)
                self.outage.replaced.add(node.name)
            if reaction in {None, "finally", "refund"}:
                raise
        else:
            return
        finally:
            if reaction == "finally":
                await self.react(node)
        if reaction in {"later fallback", "later refund"}:
            await self.react(node)
        if reaction == "later refund":
            raise failure


@only_logic
@pytest.mark.rest
def test_replays_end_every_job_and_no_finished_step_runs_twice(shop: Shop) -> None:  # contract: U5, U6
    outages: dict[int, Outage] = {}

    @shop.job()
    async def workflow(ctx: Context) -> None:
        saved = await asyncio.to_thread(shop.t.app.steps.get, ctx.id)
        cancelled = {step.name for step in saved.steps if step.status == "cancelled"}
        await OutageInterpreter(ctx, outages[ctx.id], cancelled).node(outages[ctx.id].root)

    def run(id: int) -> str:
        while (state := shop.run(id)) == "pending":
            pass
        return state

    def replay(id: int, state: str, *, force: bool) -> str:
        for _ in range(4):  # one for each fault
            if state == "dead":
                shop.t.jobs.replay(id, force=force)
                state = run(id)
        return state

    for seed in SEEDS:
        id = workflow.enqueue().id
        outage = outages[id] = Outage(seed)
        state = run(id)
        outage.faults.clear()
        state = replay(id, state, force=False)
        assert not outage.replaced & outage.finished.keys(), seed
        assert replay(id, state, force=True) == "succeeded", seed
        assert set(outage.finished.values()) <= {1}, seed
