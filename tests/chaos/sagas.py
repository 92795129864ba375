"""Sagas, and the operator who looks after them. Their events in the effects log are the *ledger*.

A saga's `script` is a list of actions. All but the last eleven add a compensation with their name, and take a step.

do NAME       have an effect                      hold NAME     have it a while after the handler was told to stop
flaky NAME    its compensation needs four tries   dying NAME    its compensation is dead until the operator fixes it
fail NAME     the step fails until it is fixed    renamed NAME  each release has another name for the step
children NAME PLAN…  run these plans as children
drop NAME     drop that compensation              continue      continue as new, and add the first compensation again
sleep         sleep until a cancel                signal        wait until the operator has changed the code
dead          raise Dead                          bug           raise KeyError until the operator fixes it
point         the point of no return              linger        ask for a cancel, and take a while
deadline      call `cancel_after`                 doze          sleep until the deadline
overrun       take a step that lasts beyond the deadline

A child's item is its parent's, a slash and a number. Each job of a family has a key that begins with the root's item.
"""

import asyncio
import json
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from chaos.config import WEEK, Config
from chaos.handlers import PlannedBug, PlannedFailure, Script, log
from chaos.rules.sagas import SAGA_DEADLINE
from chaos.snapshot import seconds
from rowlock import App, Call, Context, Dead, RowlockError, Signal
from support.stops import is_asked_to_stop
lazy from chaos.producer import Producer
lazy from chaos.workload import from_environment

PLANS: dict[str, Script] = {
    "complete": ("do a", "continue", "children b short", "do c"),
    "short": ("do a", "do b"),
    "rejected": ("do a", "do b", "do c", "drop b", "dead"),
    "failing": ("flaky a", "fail b"),
    "timeout": ("do a", "hold b", "dead"),
    "bug": ("do a", "do b", "bug", "do c"),
    "dying": ("do a", "dying b", "do c", "dead"),
    "asleep": ("do a", "do b", "continue", "do c", "continue", "sleep"),
    "running": ("do a", "hold b", "sleep"),
    "returning": ("do a", "hold b"),
    "shipped": ("do a", "point", "linger"),
    "racing": ("do a", "linger", "point"),
    "stranded": ("do a", "point", "bug", "linger"),
    "nested": ("do a", "children b middle short"),
    "middle": ("do a", "children b running"),
    "dead child": ("do a", "children b rejected bug"),
    "dying child": ("do a", "children b dying"),
    "deployed": ("do a", "renamed b", "signal", "do c"),
    "edited": ("do a", "renamed b", "signal", "do c"),
    "edited child": ("do a", "children b edited"),
    "late": ("do a", "deadline", "continue", "do b", "doze"),
    "late step": ("do a", "deadline", "overrun", "do b"),
    "late bug": ("do a", "deadline", "bug", "doze"),
    "late child": ("do a", "children b late"),
    "late parent": ("do a", "deadline", "children b late"),
    "late parcel": ("do a", "deadline", "point", "overrun"),
}
WITH_ONE_ATTEMPT = {"failing", "bug", "timeout", "returning", "stranded", "late bug"}
LINGER = 2.0
"""The seconds between the stop of a handler and the effect of `hold`. A compensation that doesn't wait comes first."""
ROLLOUT = 6.0
"""The seconds after the start of a deploy at which its sagas are woken. Some workers may still have the old code."""
MAX_ACTIVE = 10

go_on = Signal[None]("go on")


def _flag(folder: str, item: str, name: str) -> Path:
    """Return the file with which a handler and the operator tell each other something."""
    return Path(folder, "effects", f"{item.replace('/', '_')}.{name}")


def _root(item: str) -> str:
    return item.partition("/")[0]


def _call(app: App, item: str, plan: str, kind: str) -> Call:
    job = app.declared_jobs[f"steps.saga.{kind}{'.once' * (plan in WITH_ONE_ATTEMPT)}"]
    return job.using(key=item, timeout=2 if plan == "timeout" else 60).prepare(item, plan, PLANS[plan])


class _Attempt:
    """One call of a handler, which writes to the ledger."""

    def __init__(self, ctx: Context, item: str) -> None:
        self.ctx, self.item, self._start = ctx, item, time.monotonic()

    def note(self, event: str, **fields: Any) -> None:
        fields |= {"item": self.item, "job_id": self.ctx.id, "token": self.ctx.attempt_id, "attempt_start": self._start}
        log().write(f"saga_{event}", **fields)

    def has(self, flag: str) -> bool:
        return _flag(Config.current().folder, self.item, flag).exists()

    def ask_for_cancel(self) -> None:
        _flag(Config.current().folder, _root(self.item), "cancel").touch()

    def step(self, action: str, name: str) -> None:
        if self._holds(action):
            while not is_asked_to_stop(self.ctx):
                time.sleep(0.05)
            time.sleep(LINGER)
        self._take_effect(action, name)

    async def astep(self, action: str, name: str) -> None:
        try:
            if self._holds(action):
                while not is_asked_to_stop(self.ctx):
                    await asyncio.sleep(0.05)
                await asyncio.sleep(LINGER)
        except asyncio.CancelledError:
            await asyncio.sleep(LINGER)
            raise
        finally:
            self._take_effect(action, name)

    def _holds(self, action: str) -> bool:
        if self.has("times out"):
            return action == "hold" and not self.has("fixed")
        if action == "hold":
            self.ask_for_cancel()
        return action == "hold"

    def _take_effect(self, action: str, name: str) -> None:
        self.note("step", name=name)
        if action == "fail" and not self.has("fixed"):
            raise PlannedFailure

    def walk(self, plan: str, script: Script, start: int, step: Callable[..., Any]) -> Iterator[tuple[Any, ...]]:
        """Yield the name and the arguments of each call of a sync method of `Context` that the script asks for."""
        app, item = from_environment(), self.item
        code = f"{Config.current().release}{' edited' * (self.has('edited') and not self.has('fixed'))}"
        self.note("attempt", code=code)

        def add(action: str, name: str) -> tuple[Any, ...]:
            job = app.declared_jobs["steps.undo.async" if name == "a" else "steps.undo.thread"]
            return "add_compensation", name, job.using(key=f"{item} {name}").prepare(item, name, action)

        if start:
            yield add(*script[0].split())
        for number, (action, *words) in enumerate(map(str.split, script[start:]), start):
            if action == "drop":
                self.note("dropping", name=words[0])
                yield "drop_compensation", words[0]
                self.note("dropped", name=words[0])
            elif words:
                name, *plans = words
                yield add(action, name)
                self.note("added", name=name)
                if action == "children":
                    kinds = ("thread", "async")
                    calls = [
                        _call(app, f"{item}/{n}", each, kinds[(self.ctx.id + n) % 2]) for n, each in enumerate(plans)
                    ]
                    yield "children", name, calls
                else:
                    yield "step", f"{name} {code}" if action == "renamed" else name, step, action, name
            elif action == "continue":
                self.ctx.continue_as_new(item, plan, script, number + 1)
            else:
                yield from self._pause_or_end(action)
        self.note("returned")

    def _pause_or_end(self, action: str) -> Iterator[tuple[Any, ...]]:
        pause = asyncio.sleep if "async" in self.ctx.job else time.sleep
        if action == "deadline":
            self.note("deadline")
            yield "cancel_after", SAGA_DEADLINE
        elif action == "doze":
            yield "sleep", "doze", "30d"
        elif action == "overrun":
            yield "step", "overrun", pause, SAGA_DEADLINE + 0.5
        elif action == "sleep":
            self.ask_for_cancel()
            yield "sleep", "sleep", "30d"
        elif action == "signal":
            yield "wait_signal", "signal", go_on
        elif action == "point":
            self.note("passing")
            yield ("point_of_no_return",)
            self.note("passed")
        elif action == "linger":
            self.ask_for_cancel()
            yield "step", "linger", pause, 0.5  # one round of the operator
        elif action == "dead":
            self.note("gave_up")
            raise Dead("a planned rejection")
        elif not self.has("fixed"):
            raise PlannedBug


def _options(method: str) -> dict[str, str]:
    return {"timeout": "30d"} if method == "wait_signal" else {}


def saga(ctx: Context, item: str, plan: str, script: Script, start: int = 0) -> None:
    attempt = _Attempt(ctx, item)
    for method, *arguments in attempt.walk(plan, script, start, attempt.step):
        getattr(ctx, method)(*arguments, **_options(method))


async def asaga(ctx: Context, item: str, plan: str, script: Script, start: int = 0) -> None:
    attempt = _Attempt(ctx, item)
    for method, *arguments in attempt.walk(plan, script, start, attempt.astep):
        await getattr(ctx, f"a{method}")(*arguments, **_options(method))


def undo(ctx: Context, item: str, name: str, action: str) -> None:
    attempt = _Attempt(ctx, item)
    attempt.note("undoing", name=name)
    if action == "flaky" and ctx.attempt < 4:
        raise PlannedFailure
    if action == "dying" and not attempt.has("fixed"):
        raise Dead("a planned rejection")
    attempt.note("undone", name=name)


async def aundo(ctx: Context, item: str, name: str, action: str) -> None:
    undo(ctx, item, name, action)


# --- the operator -------------------------------------------------------------------------------------------------

_OPEN = sa.text("""
SELECT id, job, payload, state, compensation, run_at, error_category, error_class FROM rowlock_job
 WHERE job LIKE 'steps.saga.%'
   AND (state IN ('pending', 'running')
        OR (state = 'dead' AND compensation IN ('outstanding', 'past_point', 'running')))""")


class Operator:
    """Starts sagas, and cancels, wakes and replays them. It reads their states anew in each round.

    `reader` must have no pool. A pooled connection can stay with a former primary, whose rows may be half a minute old.
    A saga that is dead there may have compensated since, and then the restart that should be refused is allowed.
    """

    def __init__(self, p: Producer, reader: sa.Engine) -> None:
        self._p, self._jobs, self._reader = p, p.app.jobs, reader
        self._plans: list[str] = []
        self._left_dead: set[str] = set()
        self._woken: set[str] = set()
        self._first_seen: dict[str, int] = {}
        """The release at which each saga first waited for its signal."""
        self._deployed: dict[int, float] = {}

    def run(self, stop: threading.Event, finished: threading.Event) -> None:
        """Start sagas until `stop` is set. Return when all have ended, except those that stay dead on purpose."""
        while not finished.wait(0.5):
            is_ending = stop.is_set()
            with suppress(RowlockError, sa.exc.SQLAlchemyError):
                with self._reader.connect() as connection:
                    rows = [(row, json.loads(row.payload)) for row in connection.execute(_OPEN)]
                rows = [(row, call) for row, call in rows if row.state != "dead" or call["item"] not in self._left_dead]
                if is_ending and not rows:
                    return
                for row, call in rows:
                    with suppress(RowlockError):  # a refusal for one saga must not keep the others waiting
                        self._look_after(row, call["item"], call["plan"], is_ending=is_ending)
                active = sum("/" not in call["item"] and call["plan"] != "deployed" for _, call in rows)
                if not is_ending and active < MAX_ACTIVE:
                    self._start()

    def log_status(self) -> None:
        """Log what `status` says about outstanding compensations."""
        for _ in range(10):  # a fault may have broken a pooled connection
            problems = self._p.app.status().problems
            if all(each.kind != "unreadable" for each in problems):
                break
        found = [each for each in problems if each.kind == "outstanding_compensation"]
        self._p.log.write("saga_status", count=sum(each.count for each in found))

    def _flag(self, item: str, name: str) -> Path:
        return _flag(self._p.config.folder, item, name)

    def _start(self) -> None:
        p, random = self._p, self._p.random
        p.pace.wait()
        self._plans = self._plans or random.sample(list(PLANS), len(PLANS))
        item, plan = f"{next(p.ids)}.", self._plans.pop()  # with the dot, no root's item is part of another
        kind = random.choices(["thread", "async", "process"], [4, 4, 1])[0]
        if plan == "timeout":
            self._flag(item, "times out").touch()
        if plan in {"bug", "dying", "edited", "stranded", "late bug"} and random.random() < 0.4:
            self._left_dead.add(item)
        elif plan != "deployed" and random.random() < 0.15:  # at whichever step it is then
            self._flag(item, "cancel").touch()
        p.app.enqueue_many([_call(p.app, item, plan, kind)])
        p.log.write("saga_enqueued", item=item)

    def _look_after(self, row: Any, item: str, plan: str, *, is_ending: bool) -> None:
        is_waiting = row.compensation == "outstanding" and (not row.run_at or seconds(row.run_at) > time.time() + WEEK)
        if row.state == "dead":
            self._resolve(row, item)
        elif self._flag(item, "cancel").exists():  # in each round, so also while it compensates
            self._cancel(row, item)
        elif is_waiting and "signal" in PLANS[plan] and item not in self._woken:
            self._wake(row, item, plan, is_ending=is_ending)

    def _cancel(self, row: Any, item: str) -> None:
        """Cancel by id, or by a filter that also matches the saga's children and its running compensation."""
        self._p.log.write("saga_cancel", item=item)  # first, because a call without an answer may have worked
        if row.id % 2:
            self._jobs.cancel(row.id)
        elif row.id not in self._jobs.cancel(search=item, **({"state": "dead"} if row.state == "dead" else {})).ids:
            return
        self._p.log.write("saga_cancelled", item=item)

    def _wake(self, row: Any, item: str, plan: str, *, is_ending: bool) -> None:
        """Signal a saga after a deploy. Deploys are rare, so a file renames the step of the plan "edited"."""
        release, now = self._p.release(), time.monotonic()
        self._deployed.setdefault(release, now)
        if item not in self._first_seen:
            self._first_seen[item] = release
            self._p.log.write("saga_waits", item=item)
        if plan == "edited":
            self._flag(item, "edited").touch()
        elif not is_ending and now < self._deployed.get(self._first_seen[item] + 1, math.inf) + ROLLOUT:
            return
        self._p.app.declared_jobs[row.job].signal(go_on, None, id=row.id, dedupe="once")
        self._woken.add(item)

    def _resolve(self, row: Any, item: str) -> None:
        """Replay or cancel a dead saga with outstanding compensations, after trying what must be refused."""
        why = {"category": row.error_category, "error": (row.error_class or "").rpartition(".")[2]}
        self._p.log.write("saga_halted", item=item, has_begun=row.compensation == "running", **why)
        if item == _root(item):  # a child's parent may have cancelled it since it was read
            for refused in (self._jobs.purge, partial(self._jobs.replay, restart=True)):
                with suppress(RowlockError):
                    refused(row.id)
        if row.compensation == "outstanding" and self._p.random.random() < 0.6:
            self._cancel(row, item)
        else:
            self._flag(item, "fixed").touch()
            self._p.log.write("saga_replay", item=item)
            self._jobs.replay(row.id)
