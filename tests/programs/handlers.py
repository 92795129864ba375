"""The handlers of a program. Each attempt follows the script of its call, and records what it sees.

`_Attempt` is written once, with coroutines. For a `def` job it calls Rowlock's sync methods, so those coroutines never
suspend, and need no event loop.
"""

from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from programs import history as h
from programs import program as p
from programs.application import GO, PlannedError
from programs.operating import Operator
from programs.tables import LEDGER
from rowlock import BatchEnded, Context, Dead, Snooze
from rowlock.errors import SignalTimeout

Body = Callable[..., Coroutine[Any, Any, None]]


def declare(declaration: p.Declaration, operator: Operator) -> None:
    """Declare a job, and a callback for batches with the same options."""

    async def async_job(ctx: Context, call: int, saga: int | None = None):
        return await _Attempt(operator, ctx, call, saga).run()

    async def async_callback(ctx: Context, ended: BatchEnded, call: int):
        return await _Attempt(operator, ctx, call, None).run(ended)

    def job(ctx: Context, call: int, saga: int | None = None):
        return _without_loop(async_job(ctx, call, saga))

    def callback(ctx: Context, ended: BatchEnded, call: int):
        return _without_loop(async_callback(ctx, ended, call))

    handlers = {
        declaration.name: async_job if declaration.is_async else job,
        f"{declaration.name}.callback": async_callback if declaration.is_async else callback,
    }
    for name, handler in handlers.items():
        handler.__annotations__["return"] = int if "keep_result" in declaration.options else None
        operator.app.job(name=name, **declaration.options)(handler)


def _without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("A sync handler has called an async method.")


class _Attempt:
    def __init__(self, operator: Operator, ctx: Context, call: int, saga: int | None) -> None:
        self.operator = operator
        self.application = operator.application
        self.history = operator.history
        self.ctx = ctx
        self.call = self.history.calls[call]
        self.saga = saga
        self.is_async = self.call.declaration.is_async
        self.is_transactional = "transactional" in self.call.declaration.options

    async def run(self, ended: BatchEnded | None = None) -> int | None:
        """Follow the script. A kept result is the job's id, so that a parent can tell whose it has got."""
        self.application.tables.observe()
        self.record(h.Started, call=self.call.number, saga=self.saga, now=self.application.kit.now)
        if ended is not None:
            self.history.add(h.CalledBack(self.ctx.id, ended.id, ended))
        for index, instruction in enumerate(self.call.script):
            await self.follow(instruction, f"line{index}")
        if self.is_transactional:
            await self.write("job")
        self.record(h.Returned, call=self.call.number, saga=self.saga)
        return self.ctx.id if "keep_result" in self.call.declaration.options else None

    async def follow(self, instruction: p.Instruction, name: str) -> None:
        match instruction:
            case p.Raise(what, times):
                if self.application.makes_trouble(self.call, name, times):
                    await self.fail(what)
            case p.Meanwhile(action):
                if self.application.makes_trouble(self.call, name, 1):
                    # On this thread, Rowlock would take the action for the handler's own.
                    with ThreadPoolExecutor(1) as thread:
                        thread.submit(self.operator.act, action).result()
            case p.Enqueue(call):
                await self.exactly_once(name, self.enqueue, call, None)
            case p.JoinBatch(call):
                await self.exactly_once(name, self.enqueue, call, self.ctx.batch)
            case p.OpenBatch():
                await self.exactly_once(name, self.open_batch, instruction)
            case _:
                await self.follow_workflow(instruction, name)

    async def follow_workflow(self, instruction: p.Instruction, name: str) -> None:
        match instruction:
            case p.Step(failures):
                await self.take("step", name, self.as_function(self.step), name, failures)
            case p.Write():
                await self.exactly_once(name, self.write, name)
                self.record_once(h.Wrote, name=name)
            case p.Sleep(seconds):
                await self.take("sleep", name, seconds)
            case p.WaitForSignal(timeout):
                with suppress(SignalTimeout):
                    await self.take("wait_signal", name, GO, timeout=timeout)
            case p.Children():
                await self.children(name, instruction)
            case p.AddCompensation(call):
                prepared = self.application.using(call).prepare(call.number, saga=self.ctx.id)
                # Compensations outlast their run, so the line's name wouldn't be unique.
                await self.take("add_compensation", f"undo{call.number}", prepared)
                self.record_once(h.AddedCompensation, call=call.number)
            case p.PointOfNoReturn():
                await self.take("point_of_no_return")
                self.record_once(h.PassedPoint)
            case p.CancelAfter(seconds):
                await self.take("cancel_after", seconds)
            case p.ContinueAsNew(call):
                self.history.calls[call.number] = call
                self.record_once(h.ReachedStep)
                self.ctx.continue_as_new(call.number, self.saga)
            case _:
                raise NotImplementedError(instruction)

    async def fail(self, what: str) -> None:
        if self.is_transactional:  # Rowlock must roll this back
            await self.write("job")
        if what == "dead":
            raise Dead("as planned")
        if what == "snooze":
            raise Snooze(40)
        raise PlannedError

    async def step(self, name: str, failures: int) -> None:
        if self.application.makes_trouble(self.call, name, failures):
            raise PlannedError
        self.record(h.StepRan, name=name)

    async def write(self, name: str) -> None:
        insert = LEDGER.insert().values(id=self.ctx.id, run=self.ctx.run_number, name=name)
        if self.is_async:
            await self.ctx.aconnection.execute(insert)
        else:
            self.ctx.connection.execute(insert)

    async def enqueue(self, call: p.Call, batch: object) -> None:
        await self.invoke(self.application.using(call, batch=batch), "enqueue", call.number)
        self.history.add(h.HandlerEnqueued(call.number))

    async def open_batch(self, batch: p.OpenBatch) -> None:
        await self.invoke(self.application, "open_batch", batch)

    async def children(self, name: str, children: p.Children) -> None:
        prepared = [self.application.using(call).prepare(call.number) for call in children.calls]
        results = await self.take("children", name, prepared, return_exceptions=children.return_exceptions)
        for call, result in zip(children.calls, results, strict=True):
            failed = isinstance(result, Exception)
            self.record(h.GotResult, call=call.number, failed=failed, value=None if failed else result)

    async def exactly_once(self, name: str, body: Body, *args: Any) -> None:
        if self.is_transactional:
            await body(*args)
        else:
            await self.take("transaction", name, self.as_function(body), *args)

    async def take(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Take a step of any kind, with this method of the context."""
        self.record_once(h.ReachedStep)
        return await self.invoke(self.ctx, method, *args, **kwargs)

    async def invoke(self, target: object, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method, or in an async handler its twin, such as `astep` for `step`."""
        if self.is_async:
            return await getattr(target, f"a{method}")(*args, **kwargs)
        return getattr(target, method)(*args, **kwargs)

    def as_function(self, body: Body) -> Callable[..., Any]:
        """Return the kind of function that this handler's steps take."""
        if self.is_async:
            return body
        return lambda *args: _without_loop(body(*args))

    def record(self, kind: type, **fields: Any) -> None:
        self.history.add(kind(id=self.ctx.id, run=self.ctx.run_number, **fields))

    def record_once(self, kind: type, **fields: Any) -> None:
        """Record a line only when a run first passes it. Each later attempt passes it again."""
        if not self.history.of(kind, id=self.ctx.id, run=self.ctx.run_number, **fields):
            self.record(kind, **fields)
