"""A valid call of each public method of an application, its parts, a job, `Context` and `TestApp`.

The methods are found as for the API snapshot, so a new one is called, too. If that call fails, give its required
parameters a value in `PublicCalls._required`, add what else it needs to `_optional`, or list it in `NOT_CALLED`.
"""

import asyncio
import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from rowlock import App, Context, Published, Signal, types
from support import api
from support.queue_tables import Queue
from support.shop import Shop

NAME = "probe"
"""The name of the signal, the limit, the schedule and each step."""
SIGNAL = Signal[int](NAME)
PUBLISHED = Published[int](NAME)
NOT_CALLED = (
    # Declarations and workers, whose arguments are a part of the program.
    r"App\.(job|declare|subscribe|schedule|limit|queue|include|lifecycle|retention_\w+)",
    r"App\.(on|on_\w+|middleware|before_enqueue|dashboard|bind)",
    r"App\.(worker|worker_thread|run_burst|lifespan)",
    r"TestApp\.(worker|advance)",
    # Repairs, which need a damaged state.
    r"Schedules\.a?(accept|forget)",
    r"Steps\.discard_signal",
)


class Parameter(NamedTuple):
    """One parameter of a public method."""

    method: str
    """For example "StoredJobs.cancel"."""
    name: str
    annotation: str
    call: Callable[[Any], None]
    """Makes the method's valid call, but with this value for the parameter."""

    def __str__(self) -> str:
        return f"{self.method}({self.name})"


class PublicCalls:
    """The jobs, the batch and the schedule that the calls work on. `runner` runs the async methods."""

    def __init__(self, shop: Shop, runner: asyncio.Runner) -> None:
        self._shop = shop
        self._runner = runner
        self._app = shop.t.app
        self._in_handler: dict[int, Callable[[Context], Any]] = {}
        self._app.limit(NAME, concurrency=1)

        @shop.job(limit=NAME, keep_result="1h")
        def job(ctx: Context) -> int:
            if ctx.id in self._in_handler:
                self._in_handler[ctx.id](ctx)
            return 1

        @shop.job()
        async def async_job(ctx: Context) -> None:
            await self._in_handler[ctx.id](ctx)

        self._job = job
        self._async_job = async_job
        with self._app.batch(shop.day.prepare(1)) as self.batch:
            job.using(batch=self.batch, key="held", delay="9d").enqueue()
        self._waiting = job.using(delay="9d").enqueue().id
        self._succeeded = job.enqueue().id
        shop.broken.add(2)
        self._mail = Queue(SimpleNamespace(store=self._app.databases["default"]), "lease", "status")

        @self._app.subscribe(self._mail.described)
        def send() -> None: ...

        self._add_spares()

    def parameters(self, is_wanted: Callable[[str], bool] = lambda _annotation: True) -> Iterator[Parameter]:
        """Yield the wanted parameters of all methods, each after its method's valid call has succeeded."""
        for owner, name, label in self._methods():
            method = getattr(Context if owner is Context else type(owner), name)
            annotations = _annotations(method)
            wanted = [each for each, annotation in annotations.items() if is_wanted(annotation)]
            if not wanted:
                continue
            arguments = {each: self._required()[each] for each in _without_default(method)} | self._optional(label)
            self._call(owner, name, arguments)  # if this failed, a wrong value would prove nothing
            for each in wanted:
                yield Parameter(label, each, annotations[each], partial(self._call_with, owner, name, arguments, each))

    def _methods(self) -> Iterator[tuple[Any, str, str]]:
        """Yield each method's object, name and label. The class stands for a `Context`, which only a handler gets."""
        attributes = [getattr(self._app, name) for name in api.members(App)]
        parts = [each for each in attributes if type(each).__name__ in types.__all__]
        for owner in (self._job, self._app, *parts, Context, self._shop.t):
            cls = Context if owner is Context else type(owner)
            for name in sorted(api.members(cls).keys() - {"__init__"}):
                label = f"{cls.__name__}.{name}"
                is_left_out = any(re.fullmatch(pattern, label) for pattern in NOT_CALLED)
                if inspect.isfunction(getattr(cls, name, None)) and not is_left_out:
                    yield owner, name, label

    # --- the arguments of the valid calls ---

    def _required(self) -> dict[str, Any]:
        """Return a value for each name of a required parameter."""
        call = self._job.prepare()
        return {
            "id": self._succeeded,
            "job": self._job,
            "name": NAME,
            "schema": None,
            "signal": SIGNAL,
            "published": PUBLISHED,
            "function": int,
            "json": "1",
            "when": "@daily",
            "timeout": 0,
            **dict.fromkeys(("to", "done", "value"), 1),
            **dict.fromkeys(("until", "duration"), "1h"),
            **dict.fromkeys(("call", "then"), call),
            **dict.fromkeys(("calls", "items"), (call,)),
        }

    def _optional(self, label: str) -> dict[str, Any]:
        """Return what else a method needs to get as far as its statements."""
        by_method = {
            r"StoredJobs\.a?get": {"job": self._job.name, "key": "held"},
            r"StoredJobs\.a?update": {"key": "held", "priority": 1},
            r"StoredJobs\.a?(cancel|prioritize|purge|replay|rerun|run_now)": {"queue": "spare"},
            # With a taken key, the job's own INSERT can't fail before the batch's is sent.
            r"Job\.(using|a?enqueue_many)": {"key": "held"},
            r"Steps\..*|Job\.a?(signal|published)": {"id": self._waiting},
            r"Queues\.(dead_rows|purge|replay)": {"name": "mail"},
            r"Batches\..*": {"id": self.batch.id},
            r"Limits\.a?set": {"concurrency": 2},
            r"Context\.a(step|transaction)": {"function": partial(asyncio.sleep, 0)},
            r"Context\.a?wait_signal": {"timeout": "1h"},
            r"TestApp\.refute_enqueued": {"key": "other"},
        }
        return next((arguments for pattern, arguments in by_method.items() if re.fullmatch(pattern, label)), {})

    def _add_spares(self) -> None:
        """Add what a change can use up: a schedule, a dead row, and a succeeded, a dead and a scheduled job."""
        self._mail.add("spare", status="dead")
        self._app.schedules.put(NAME, self._job.prepare(), "@daily")
        spare = self._shop.day.using(queue="spare")
        spare.enqueue_many([1, 2])
        self._shop.t.drain()
        spare.using(delay="1d").enqueue(1)

    # --- making a call ---

    def _call_with(self, owner: Any, name: str, arguments: dict[str, Any], parameter: str, value: Any) -> None:
        self._call(owner, name, arguments | {parameter: value})

    def _call(self, owner: Any, name: str, arguments: dict[str, Any]) -> None:
        if owner is Context:
            self._call_in_handler(name, arguments)
            return
        result = _call_by_names(getattr(owner, name), arguments)
        if inspect.iscoroutine(result):
            result = self._runner.run(result)
        elif isinstance(result, AbstractContextManager):
            with result:
                pass
        elif isinstance(result, types.ConfiguredJob):
            result.enqueue()
        if result and re.fullmatch(r"a?(cancel|delete|purge|replay|run_now)", name):
            self._add_spares()

    def _call_in_handler(self, name: str, arguments: dict[str, Any]) -> None:
        """Call a method of `Context` in a new job, and raise what its handler has raised."""

        def in_handler(ctx: Context) -> None:
            if name == "drop_compensation":
                ctx.add_compensation(NAME, self._job.prepare())
            _call_by_names(getattr(ctx, name), arguments)

        async def in_async_handler(ctx: Context) -> None:
            if name == "adrop_compensation":
                await ctx.aadd_compensation(NAME, self._job.prepare())
            await _call_by_names(getattr(ctx, name), arguments)

        is_async = _as_written(getattr(Context, name))["return"].startswith("_Async")
        id = (self._async_job if is_async else self._job).enqueue().id
        self._in_handler[id] = in_async_handler if is_async else in_handler
        self._shop.t.drain()
        for failure in self._shop.t.failures:
            if failure.record.id == id:
                raise failure.exception


def _named_parameters(method: Any) -> list[inspect.Parameter]:
    """Return the parameters, without `self`, `*args` and `**kwargs`."""
    _, *parameters = inspect.signature(method, annotation_format=Format.STRING).parameters.values()
    return [each for each in parameters if each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}]


def _without_default(method: Any) -> list[str]:
    return [each.name for each in _named_parameters(method) if each.default is each.empty]


def _as_written(owner: Any) -> dict[str, str]:
    return inspect.get_annotations(owner, format=Format.STRING)


def _annotations(method: Any) -> dict[str, str]:
    """Return the annotation of each parameter, and of each key of `**options: Unpack[…]`."""
    annotations = {each.name: each.annotation for each in _named_parameters(method)}
    for annotation in _as_written(method).values():
        if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", annotation):
            options = getattr(types, unpacked[1], None) or method.__globals__[unpacked[1]]
            annotations |= _as_written(options)
    return annotations


def _call_by_names(method: Any, arguments: dict[str, Any]) -> Any:
    """Call a bound method with arguments by name, also for its positional-only parameters."""
    keywords = dict(arguments)
    parameters = inspect.signature(method).parameters.values()
    positional = [each.name for each in parameters if each.kind is each.POSITIONAL_ONLY and each.name in keywords]
    values = [keywords.pop(name) for name in positional]
    return method(*values, **keywords)
