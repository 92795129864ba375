"""Random programs whose lists or parallel steps differ when they resume. Each ends right, or stops before the harm."""

# contract: U28, U29, U30

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any
from uuid import UUID, uuid4

import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from support.resumed import STEP_ERROR, finish
from support.shop import Shop, only_logic, open_shop
from support.waiting import work_for

shop = pytest.fixture(open_shop)
pytestmark = [only_logic, pytest.mark.rest]


def run_programs(shop: Shop, job: Any, seeds: range) -> dict[int, bool]:
    """Run the job once for each seed, and return whether it has succeeded. Otherwise it must have stopped."""
    ids = {seed: job.enqueue(seed).id for seed in seeds}
    has_succeeded = {seed: finish(shop, id) == "succeeded" for seed, id in ids.items()}
    for seed, id in ids.items():
        assert has_succeeded[seed] or shop.t.jobs.get(id).error_class == STEP_ERROR, seed
    return has_succeeded


# --- loops ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Row:
    id: int


ITEMS: list[Callable[[int], Any]] = [
    lambda n: 500 + n,
    lambda n: n + 1,
    lambda n: UUID(int=n + 9),
    lambda n: Row(500 + n),
    lambda n: {"id": 500 + n},
]
EXTRAS: list[Callable[[Context, int, int], Any]] = [
    lambda *_: None,
    lambda *_: 77,
    lambda *_: object(),
    lambda *_: datetime.now(UTC),
    lambda *_: str(uuid4()),
    lambda *_: secrets.token_hex(4),
    lambda ctx, number, _: f"{ctx.idempotency_key}:pay:{number}",
    lambda _, __, index: [100, 100, 250, 70, 70][index],
    lambda _, number, __: number,
]
"""Each gets the step's number, and the place of its item in the whole list."""


class Loop:
    """A loop that numbers its payments, and is interrupted. Unless `change` is None, its list then changes."""

    def __init__(self, seed: int) -> None:
        random = Random(seed)
        self.items = list(map(random.choice(ITEMS), range(random.randint(3, 5))))
        self.extra = random.choice(EXTRAS)
        self.is_lambda = random.random() < 0.5
        self.interruption = random.choice(["one sleep", "sleeps", "retry"])
        self.interrupted_after = random.randint(1, len(self.items) - 2)
        self.change = random.choice(["shrinks", "reverses", "rotates"]) if seed % 3 else None
        self.has_failed = False
        self.paid: list[Any] = []

    def query(self) -> list[Any]:
        if self.change is None or not self.paid:
            return self.items
        if self.change == "shrinks":
            return [each for each in self.items if each not in self.paid]
        return self.items[::-1] if self.change == "reverses" else [self.items[-1], *self.items[:-1]]

    def pay(self, item: object, extra: object) -> None:
        if self.interruption == "retry" and len(self.paid) == self.interrupted_after and not self.has_failed:
            self.has_failed = True
            raise ConnectionError
        self.paid.append(item)

    def run(self, ctx: Context) -> None:
        for number, item in enumerate(self.query()):
            self.take_step(ctx, f"pay:{number}", item, self.extra(ctx, number, self.items.index(item)))
            is_last_before_the_sleep = self.interruption == "one sleep" and number + 1 == self.interrupted_after
            if is_last_before_the_sleep or self.interruption == "sleeps":
                ctx.sleep(f"pause:{number}", 60)

    def take_step(self, ctx: Context, name: str, item: object, extra: object) -> None:
        if self.is_lambda:
            ctx.step(name, lambda: self.pay(item, extra))
        else:
            ctx.step(name, partial(self.pay, item), extra)


def test_a_loop_over_ids_pays_each_once_or_stops(shop: Shop) -> None:
    loops = {seed: Loop(seed) for seed in range(45)}

    @shop.job()
    def payout(ctx: Context, seed: int) -> None:
        loops[seed].run(ctx)

    for seed, has_succeeded in run_programs(shop, payout, range(45)).items():
        loop = loops[seed]
        assert has_succeeded or loop.change is not None, seed
        assert all(loop.paid.count(each) in ({1} if has_succeeded else {0, 1}) for each in loop.items), seed


# --- parallel steps -------------------------------------------------------------------------------------------------


@dataclass
class Trip:
    """Branches that book in parallel, and fill a list. After a wait, the handler must still bill that list."""

    seed: int
    booked: list[str] = field(default_factory=list)
    billed: list[str] = field(default_factory=list)
    first_list: list[str] | None = None

    async def book(self, name: str, seconds: float) -> None:
        await work_for(seconds)
        if name == "declined":
            raise Dead("declined")
        self.booked.append(name)

    async def branch(self, ctx: Context, plan: list[tuple[str, float, float]], seen: list[str]) -> None:
        for name, pause, seconds in plan:
            await work_for(pause)
            await ctx.astep(name, self.book, name, seconds)
            seen.append(name)

    async def run(self, ctx: Context) -> None:
        random = Random(self.seed)
        plans = [
            [(f"{what} {leg}", random.choice([0, 0, 0.05]), random.choice([0, 0.02, 0.1])) for leg in ("out", "back")]
            for what in ("flight", "train", "taxi")
        ]
        seen: list[str] = []
        branches = [self.branch(ctx, plan, seen) for plan in plans]
        await ctx.astep("check", list)
        match random.choice(["agather", "gather", "group"]):
            case "agather":
                await ctx.agather(*branches)
            case "gather":
                await asyncio.gather(*branches)
            case "group":
                await self.fail_beside(ctx, branches)
        for number, name in enumerate(seen):
            if self.first_list is None:
                self.first_list = seen
            await ctx.astep(f"bill:{number}", self.billed.append, name)
            if number == len(seen) // 2:
                await ctx.asleep("first", 60)
        await ctx.asleep("second", 60)

    async def fail_beside(self, ctx: Context, branches: list[Any]) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)
                group.create_task(ctx.astep("declined", self.book, "declined", 0.2))
        except* StepFailed:
            pass


def test_parallel_bookings_are_each_billed_once_or_the_job_stops(shop: Shop) -> None:
    trips = {seed: Trip(seed) for seed in range(12)}

    @shop.job()
    async def travel(ctx: Context, seed: int) -> None:
        await trips[seed].run(ctx)

    for seed, has_succeeded in run_programs(shop, travel, range(12)).items():
        trip = trips[seed]
        assert len(set(trip.booked)) == len(trip.booked), seed
        assert len(set(trip.billed)) == len(trip.billed), seed
        assert not has_succeeded or sorted(trip.billed) == sorted(trip.first_list or []), seed
