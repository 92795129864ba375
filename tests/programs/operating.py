"""The operator of a program, who enqueues jobs, lets time pass, and intervenes."""

from collections.abc import Iterator
from contextlib import contextmanager

from programs import history as h
from programs import program as p
from programs.application import GO, Application
from rowlock.errors import NotFound, RowlockError

_SUITABLE_STATES = {
    "cancel": {"pending", "running"},
    "replay": {"dead", "blocked", "cancelled"},
    "restart": {"dead", "blocked", "cancelled"},
    "purge": {"dead", "blocked"},
    "rerun": {"succeeded"},
    "run_now": {"pending"},
    "update": {"pending"},
    "signal": {"pending"},
    "damage": {"pending"},
}
_STARTABLE = {"due", "no_worker", "locked"}
"""Reasons of `explain`. After a drain no job runs, so none can hold a lock."""


class Operator:
    def __init__(self, application: Application) -> None:
        self.application = application
        self.app = application.app
        self.kit = application.kit
        self.tables = application.tables
        self.history = application.history

    def act(self, action: p.Action) -> None:
        jobs = self.tables.observe()
        self.history.add(h.Acted(action))
        match action:
            case p.Enqueue(call):
                with self._refusable():  # the operator may just have cancelled the job that has this key
                    enqueued = self.application.using(call).enqueue(call.number)
                    self.history.add(h.Enqueued(enqueued.id, call.number, enqueued.created))
            case p.OpenBatch():
                with self._refusable():
                    self.history.add(self.application.open_batch(action))
            case p.Drain(limit):
                self._drain(limit)
            case p.Advance(seconds):
                self.kit.advance(seconds)
            case p.Sweep(after_seconds):
                self.kit.advance(after_seconds)
                self.kit.sweep()
            case p.Pause(name):
                self._pause(name)
            case p.ResumeAll():
                self._resume_all()
            case p.ChangeJob(verb, index, force):
                if suitable := [job for job in jobs if _suits(job, verb)]:
                    self.change(suitable[index % len(suitable)], verb, force=force)
            case _:
                raise NotImplementedError(action)

    def change(self, job: h.Seen, verb: str, *, force: bool) -> None:
        with self._refusable():
            self._change(job, verb, force=force)
            self.history.add(h.Changed(job.id, verb, force))

    @contextmanager
    def _refusable(self) -> Iterator[None]:
        """Record the block's error, and go on. A rule decides later whether it was a proper refusal."""
        try:
            yield
        except RowlockError as error:
            self.history.add(h.Raised(error, is_logged=False))

    def _change(self, job: h.Seen, verb: str, *, force: bool) -> None:
        jobs = self.app.jobs
        match verb:
            case "cancel":
                jobs.cancel(job.id, force=force)
            case "replay" | "restart":
                self.tables.restore_payloads()
                jobs.replay(job.id, force=force, restart=verb == "restart")
            case "purge":
                jobs.purge(job.id, force=force)
            case "rerun":
                [copy] = jobs.rerun(job.id).new_ids
                self.history.add(h.Copied(copy))
            case "run_now":
                jobs.run_now(job.id)
            case "update":
                jobs.update(job.id, delay=30, priority=5)
            case "signal":
                self.app.declared_jobs[job.job].signal(GO, None, id=job.id)
            case "damage":
                self.tables.damage_payload(job.id)
            case _:
                raise NotImplementedError(verb)

    def _pause(self, name: str) -> None:
        if name in p.QUEUES:
            self.app.queues.pause(name)
        else:
            try:
                self.app.limits.set(name, concurrency=0)
            except NotFound:  # no worker has stored the limit yet
                return
        self.history.add(h.Paused(name))

    def _resume_all(self) -> None:
        for name in sorted(self.history.paused()):
            if name == p.CONCURRENCY_LIMIT:
                self.app.limits.reset(name)
            else:
                self.app.queues.resume(name)
            self.history.add(h.Resumed(name))

    def _drain(self, limit: int) -> None:
        if self.kit.drain(limit) >= limit:
            return
        startable = self._startable()
        after_second_drain = []
        if startable:  # a second drain tells a fault of the test kit from a job that no worker would claim
            self.kit.drain()
            after_second_drain = self._startable()
        self.history.add(h.Drained(startable, after_second_drain))

    def _startable(self) -> list[str]:
        pending = [job for job in self.tables.observe() if job.state == "pending"]
        due = [job.id for job in pending if job.run_at and job.run_at <= self.kit.now]
        explanations = {id: self.app.jobs.explain(id) for id in due}
        return [f"job {id}: {each.sentence}" for id, each in explanations.items() if each.reason in _STARTABLE]


def _suits(job: h.Seen, verb: str) -> bool:
    undoes_saga = verb == "cancel" and job.compensation == "outstanding"
    return undoes_saga or job.state in _SUITABLE_STATES[verb]
