"""The handler of each task's job. It decides whether the task may start, and what its end means for the job.

Under `celery worker`, it runs on a thread of the sidecar, and waits there while Celery's pool runs the task.

An ordinary handler is stopped when it loses its lease, because another worker will repeat it. But Celery starts some
tasks at most once, so nobody would repeat those. On its last allowed start, a task therefore keeps running
(`outlast_lease`), and the renewer claims its job again.
"""

import logging
import secrets
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app import trace
from celery.backends.base import DisabledBackend
from celery.exceptions import WorkerLostError

from rowlock import Context, Dead, Drop, Outcome, Snooze, adapters
from rowlock.adapters import Discarded, HostedAttempt, Lost, NotReceivedError, Retried, cover_time_limit, log
from rowlock.celery.message import TaskPayload, hostname
from rowlock.celery.publisher import Publisher, Unsent, key_from
from rowlock.celery.revocations import Revocations
from rowlock.celery.sidecar import Delivery, Sidecar
from rowlock.celery.task_jobs import REPEATABLE, TaskJob, TaskJobs
from rowlock.celery.tracing import TaskOutcome, call_traced
from rowlock.errors import DatabaseUnavailable, HandlerKilled

PAUSE_S = 1.0
"""The pause of a task that couldn't start, for example because the database didn't answer."""
_NOTE = "Celery's task id: "
"""The prefix of the note on an exception that the tracer has logged."""


class Runner:
    """Passes tasks to `celery worker`. Without one, as in a test's `drain()`, it calls Celery's tracer."""

    sidecar: Sidecar | None = None

    def __init__(self, jobs: TaskJobs, publisher: Publisher, revocations: Revocations) -> None:
        self._jobs = jobs
        self._publisher = publisher
        self._revocations = revocations
        self._hostname = hostname()
        log.logger.addFilter(_is_new)

    def run(self, ctx: Context, stored: TaskPayload) -> Outcome | None:
        """Run the task, and return the job's outcome. Raises the exception of a task that has failed for good."""
        celery = self._jobs.celery
        own = self._jobs[ctx.job]
        celery.set_current()
        request = stored.request(celery, ctx.job, queue=ctx.queue, hostname=self._hostname, redelivered=ctx.attempt > 1)
        try:
            with self._publisher.sending_as(ctx, str(request.id)):
                outcome = self._instead_of_start(ctx, own, stored, request)
            if limit := request.time_limits[0] or own.task.time_limit or (self.sidecar and self.sidecar.time_limit):
                cover_time_limit(limit)
        except (DatabaseUnavailable, Unsent) as error:  # the task hasn't started, so this attempt doesn't count
            self._publisher.report_wait(f"The task {ctx.job!r} is put off", error)
            return Snooze(PAUSE_S)
        if outcome:
            return outcome
        attempt = HostedAttempt()
        if (sidecar := self.sidecar) is None:
            ended = self._trace(request, attempt)
        else:
            tag = secrets.token_hex(8)
            adapters.outlast_lease(allowed=ctx.attempt >= own.max_starts)
            ended = sidecar.run(ctx, Delivery(tag, ctx.queue, stored.for_consumer(request, tag), attempt))
            if ended.how == "crashed":  # the next attempt reports that
                adapters.outlast_lease(allowed=False)
        if ended.is_announced:
            self._revocations.forget_announcement(ctx)
        try:
            with self._publisher.sending_as(ctx, str(request.id), max_wait_s=attempt.record.lease_ms / 1000) as sender:
                sender.deferred = list(ended.follow_ups)
            with self._publisher.sending_as(ctx, str(request.id)):
                with suppress(DatabaseUnavailable):  # the job then shows the loss of the process, and not the outage
                    if ended.how == "lost" and (outcome := self._ended_before_crash(ctx, request)):
                        return outcome
                if ended.is_announced and ended.how in ("crashed", "failed"):  # Celery has terminated the task
                    return Discarded(expired=False, started=True)
                return self._outcome(ended, own, stored, request)
        except Unsent as unsent:
            raise HandlerKilled(str(unsent)) from None

    def _outcome(self, ended: TaskOutcome, own: TaskJob, stored: TaskPayload, request: Any) -> Outcome | None:
        error = None if ended.error is None else ended.error.exception()
        match ended.how:
            case "succeeded":
                return None
            case "retried":  # the next check of a chord is a poll, which mustn't count as retrying
                return Retried(error, None if own.task.name == "celery.chord_unlock" else ended.retry)
            case "ignored":
                return Drop()
            case "discarded":
                return Discarded(expired=_has_expired(request))
            case "failed" if error is not None and not isinstance(error, Outcome):
                notes = [f"{_NOTE}{request.id}"] if ended.is_logged else []
                vars(error).setdefault("__notes__", []).extend(notes)  # a copy, maybe frozen
                raise error
            case "failed":  # an outcome would take effect
                return Dead(f"the task raised {type(error).__name__}")
            case "requeued" if own.task.acks_late:
                return self._publisher.send_again(own, stored, request, requeued=True)
            case "rejected" | "requeued" | "lost" if own.task.name not in REPEATABLE:
                return Lost(ended.reason, timed_out=ended.timed_out) if ended.how == "lost" else Dead(ended.reason)
            case "rejected" | "requeued" | "lost" | "crashed":  # the next attempt starts it again, or reports it
                raise HandlerKilled(ended.reason)
            case "unstarted":
                raise NotReceivedError
            case "postponed":
                return Snooze(PAUSE_S)

    def _instead_of_start(self, ctx: Context, own: TaskJob, stored: TaskPayload, request: Any) -> Outcome | None:
        """Return the job's outcome if the task must not start."""
        if stored.message.get("by_name") and (own.job.limit or "lock" in own.options):
            return self._publisher.send_again(own, stored, request)  # its sender didn't know the lock or the limit
        if ctx.attempt > 1 and (outcome := self._after_lost_attempt(ctx, own, request)):
            return outcome
        if (expired := _has_expired(request)) or self._revocations.is_revoked(request):
            self._revocations.announce(request, expired=expired)
            return Discarded(expired=expired)
        return None

    def _after_lost_attempt(self, ctx: Context, own: TaskJob, request: Any) -> Outcome | None:
        """Tell Celery about a crash, which its worker couldn't report. Return None if the task may start again."""
        task = own.task
        earlier = self._jobs.app.jobs.attempts(ctx.id, limit=ctx.attempt - 1)
        if any(attempt.outcome == "timed_out" for attempt in earlier):
            limit = own.job.timeout.total_seconds()
            request.on_timeout(soft=False, timeout=limit)
            return Lost(f"the task ran for longer than job.timeout_max_ms, which is {limit:g} s", timed_out=True)
        if ctx.attempt <= own.max_starts:
            return None
        if outcome := self._ended_before_crash(ctx, request):
            return outcome
        if self.sidecar and adapters.since_outage_s() < self._jobs.app.settings.job.lease_ms / 1000:
            return Snooze(PAUSE_S)  # the task may still run, and its worker needs time to reconnect
        # Only the claim is stored. A second write for the start would slow down every task.
        error = WorkerLostError(
            "the worker stopped or lost its lease while it held the task, which may never have started"
        )
        if task.acks_late or getattr(task, "retry_on_worker_lost", False):  # `on_failure` might run the task again
            context = request._context  # noqa: SLF001
            task.backend.mark_as_failure(request.id, error, request=context, store_result=request.store_errors)
        else:
            request.on_failure(_info(error))
        again = f"it was claimed {own.max_starts} times" if own.max_starts > 1 else "it doesn't have acks_late"
        return Lost(f"{error}. The task won't start again by itself, because {again}.")

    def _ended_before_crash(self, ctx: Context, request: Any) -> Outcome | None:
        """Return the job's outcome if a crash came after the task's success, or after its retry was stored."""
        if self._has_succeeded(request):
            return Drop()
        key = key_from(ctx, str(request.id), 1)
        is_retried = self._jobs.app.jobs.list(job=ctx.job, key=key, limit=1).items
        return Retried(None, (ctx.job, key)) if is_retried else None

    def _has_succeeded(self, request: Any) -> bool:
        """Return whether a crash came after the task's success, and after all that Celery sends on its behalf."""
        backend = request.task.backend
        context = request._context  # noqa: SLF001
        if isinstance(backend, DisabledBackend) or backend.get_state(request.id) != states.SUCCESS:
            return False
        if self._publisher.defers:  # the result is stored first then, so it proves nothing
            return False
        if context.chord:  # Celery counts a chord's member only after it has stored its result
            backend.on_chord_part_return(context, states.SUCCESS, backend.get_result(request.id))
        return True

    def _trace(self, request: Any, attempt: HostedAttempt) -> TaskOutcome:
        def call() -> tuple[bool, Any, float]:
            # Through the module, because Sentry replaces this function.
            tracer = trace.build_tracer(request.type, request.task, hostname=self._hostname, app=request.app)
            value, info, runtime, _ = tracer(request.id, request.args, request.kwargs, request.request_dict)
            return info is not None, value, runtime

        try:
            # A test's transaction is the only one, so a retry would be rolled back with the task's writes.
            result, ended = call_traced(self._publisher, attempt, str(request.id), call, defers=True)
        except (SystemExit, KeyboardInterrupt) as error:
            return TaskOutcome("crashed", f"the task raised {type(error).__name__}")
        if ended.how == "rejected":
            request.on_failure(result if isinstance(result, ExceptionInfo) else result[1], return_ok=True)
        return ended


def _has_expired(request: Any) -> bool:
    # A task that expires before its eta is due at its expiry, which may not have come by this machine's clock.
    return request.expires is not None and request.expires <= max(filter(None, (datetime.now(UTC), request.eta)))


def _is_new(line: logging.LogRecord) -> bool:
    """Return False for a dead job's line if Celery has logged its exception. The log would have it twice."""
    error = line.exc_info[1] if line.exc_info and hasattr(line, "rowlock_state") else None
    return not any(_NOTE in note for note in getattr(error, "__notes__", ()))


def _info(error: Exception) -> Any:
    try:
        raise error
    except type(error):
        return ExceptionInfo()
