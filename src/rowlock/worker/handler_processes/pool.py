"""A pool of handler processes. They are reused, because each new one has to import the application.

The pool runs on the worker's event loop. The attempt and its lease stay in the worker, and a process only runs the
handler, for one attempt at a time. So the worker can kill it at a timeout or a cancel, without harming another job.
`ProcessPoolExecutor` can't do that, because the death of one process breaks its whole pool.

No process may outlive the worker, or its handler would run beside the job's next attempt. A killed worker can't clean
up, so a `Guard` process then kills them all.
"""

import asyncio
from collections.abc import Sequence
from contextvars import Context
from functools import partial
from time import monotonic

from rowlock.model.messages.log import log
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.handler_processes.guard import Guard
from rowlock.worker.handler_processes.process import HandlerProcess
from rowlock.worker.monitoring.resource_shortage import shortage_of
from rowlock.worker.runtime.forks import close_in_forks, stop_closing_in_forks
from rowlock.worker.state.resources import WorkerResources

IDLE_S = 300.0
"""The idle timeout of a handler process."""
FRESH_S = 0.1
"""How long after its last reply a process gets a job from a backlog without a ping."""


class ProcessPool:
    """A worker's busy and idle handler processes. Each process imports `modules` to find the jobs."""

    def __init__(self, resources: WorkerResources, modules: Sequence[str]) -> None:
        self._resources = resources
        self._modules = modules
        self._idle: list[HandlerProcess] = []
        self._all: set[HandlerProcess] = set()
        self._retiring: set[asyncio.Task[None]] = set()
        self._guard: Guard | None = None

    async def run(self, attempt: Attempt) -> None:
        """Run an attempt in a process. Its timeout starts once the process is ready. This doesn't raise."""
        process: HandlerProcess | None = None
        try:
            process = await self._take(attempt)
        except BaseException as error:  # noqa: BLE001 - any startup error fails the attempt
            if shortage_of(error) is not None:
                self._resources.shortage.report(error)
                attempt.postpone()
                return
            remote = partial(_raise, error)
        else:
            remote = process.run
        await attempt.arun(remote)
        if process is not None:  # release the process before the next attempt takes the slot
            self._release(process)

    async def aclose(self) -> None:
        """Let idle processes run their `atexit` functions, and then kill all processes."""
        while self._idle:
            self._retire(self._idle.pop())
        try:
            await asyncio.gather(*self._retiring)
        finally:
            self.close()

    def close(self) -> None:
        """Kill all processes."""
        for process in list(self._all):
            self._end(process)
        self._idle.clear()
        self._close_guard()

    def _close_guard(self) -> None:
        if self._guard is not None:
            stop_closing_in_forks(self._guard.socket)
            self._guard.close()
            self._guard = None

    async def _take(self, attempt: Attempt) -> HandlerProcess:
        while self._idle:
            process = self._idle.pop()
            # Under a backlog, the reply to the previous call is as good as a ping, and saves half of the messages.
            if monotonic() - process.replied_at < min(attempt.record.waited or 0.0, FRESH_S) or await process.ping():
                return process
            self._end(process)
        if self._guard is None or self._guard.has_ended():
            self._close_guard()
            self._guard = Guard()
            close_in_forks(self._guard.socket)
        process = HandlerProcess()
        self._all.add(process)
        self._watch()
        try:
            # Kill the process if the attempt is asked to stop, so that a slow import can't delay a shutdown.
            with attempt.forwarding_stop(lambda _: process.kill()):
                await process.import_(self._modules)
        except BaseException:
            self._end(process)
            raise
        return process

    def _release(self, process: HandlerProcess) -> None:
        if not process.is_alive:
            self._end(process)
            return
        if (limit := self._resources.max_memory_mb) is not None and process.memory_mb >= limit:
            log.info(
                "replacing handler process %d, because it uses %d MB (--max-memory %d)",
                process.pid,
                process.memory_mb,
                limit,
            )
            self._retire(process)
            return
        self._idle.append(process)
        # Use an empty context, because this task's context would keep the job's input in memory.
        asyncio.get_running_loop().call_later(IDLE_S, self._expire, process, process.runs, context=Context())

    def _expire(self, process: HandlerProcess, runs: int) -> None:
        if process.runs == runs and process in self._idle:
            self._idle.remove(process)
            self._retire(process)

    def _retire(self, process: HandlerProcess) -> None:
        task = asyncio.Task(process.flush(), name="rowlock retire", context=Context())
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)
        task.add_done_callback(lambda _: self._end(process))

    def _end(self, process: HandlerProcess) -> None:
        if process in self._all:
            self._all.remove(process)
            process.close()
            self._watch()

    def _watch(self) -> None:
        if self._guard is not None:
            self._guard.watch(process.pid for process in self._all)


async def _raise(error: BaseException, _attempt: Attempt) -> None:
    raise error
