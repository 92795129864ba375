"""Run a program to its end: the drawn actions, a wait, an operator's repairs, and retention."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import sqlalchemy as sa

from programs import handlers
from programs import history as h
from programs import program as p
from programs.application import Application
from programs.operating import Operator

MAX_DRAINS = 80
MAX_SWEEPS = 6
SHORT_WAIT_S = 65
"""Enough for a retry, a sleep or the rate limit, but not for an expiry."""
REPAIRS = ["replay"] * 2 + ["purge"] * 5
"""Each can stop further jobs, such as the parent of a purged child."""


def run(program: p.Program, engine: sa.Engine) -> h.History:
    """Return the program's history. This deletes the jobs that the database had before."""
    history = h.History()
    operator = Operator(Application(engine, history))
    for declaration in program.declarations:
        handlers.declare(declaration, operator)
    try:
        with _logging_to(history), operator.kit:
            for action in program.actions:
                operator.act(action)
            _finish(operator)
    except Exception as error:  # a rule reports it, with the seed
        history.add(h.Crashed(error))
    operator.tables.observe_ledger()
    return history


def _finish(operator: Operator) -> None:
    operator.act(p.ResumeAll())
    _wait(operator)
    _inspect(operator, is_repaired=False)
    _repair(operator)
    _inspect(operator, is_repaired=True)
    if not _unfinished(operator):
        _sweep_all(operator)


def _wait(operator: Operator) -> None:
    """Let time pass until all jobs have ended, or until even the longest wait changes nothing."""
    history = operator.history
    idle_drains = 0
    for _ in range(MAX_DRAINS):
        changes = len(history.of(h.Seen))
        operator.act(p.Drain())
        is_idle = len(history.of(h.Seen)) == changes
        idle_drains = idle_drains + 1 if is_idle else 0
        if idle_drains == 2 or not _unfinished(operator):
            history.add(h.Waited(came_to_rest=True))
            return
        operator.act(p.Advance(p.LONGEST_WAIT_S if is_idle else SHORT_WAIT_S))
    history.add(h.Waited(came_to_rest=False))


def _inspect(operator: Operator, *, is_repaired: bool) -> None:
    app = operator.app
    unfinished = {job.id: app.jobs.explain(job.id).sentence for job in _unfinished(operator)}
    problems = app.status().problems if unfinished or _stopped(operator) else ()
    kinds = {str(problem.kind) for problem in problems}
    has_cycle = any("in a cycle" in problem.summary for problem in problems)  # a lost wake-up has the same kind
    if not is_repaired:
        # `explain` must not raise for any job. It is slow, so one job stands for all that have ended alike.
        samples = {(job.state, job.compensation, job.error_category): job.id for job in operator.tables.observe()}
        for id in set(samples.values()) - unfinished.keys():
            app.jobs.explain(id)
    operator.history.add(h.Inspected(is_repaired, unfinished, kinds, has_cycle))


def _repair(operator: Operator) -> None:
    """Fix every cause, replay the stopped jobs, and purge those that stop again."""
    operator.application.is_fixed = True
    operator.tables.restore_payloads()
    if operator.history.paused():  # by a `Meanwhile` during the wait
        operator.act(p.ResumeAll())
        _wait(operator)
    for verb in REPAIRS:
        changes = len(operator.history.of(h.Changed))
        for job in _stopped(operator):
            operator.change(job, verb, force=verb == "purge")
        if len(operator.history.of(h.Changed)) > changes:
            _wait(operator)


def _sweep_all(operator: Operator) -> None:
    # The debouncer removes a cancelled call only when it is due.
    operator.act(p.Advance(3_600))
    operator.act(p.Drain(1))
    for _ in range(MAX_SWEEPS):  # children stay as long as their parent, so each generation can take a sweep
        operator.act(p.Sweep(100 * 86_400))
        if not operator.tables.observe() and not operator.tables.count_rows():
            break
    operator.history.add(h.SweptAll(operator.tables.count_rows()))


def _unfinished(operator: Operator) -> list[h.Seen]:
    return [job for job in operator.tables.observe() if job.state in {"pending", "running"}]


def _stopped(operator: Operator) -> list[h.Seen]:
    return [job for job in operator.tables.observe() if job.state in {"dead", "blocked"}]


@contextmanager
def _logging_to(history: h.History) -> Iterator[None]:
    """Record the exceptions that Rowlock logs. Keep them from other handlers, which would print hundreds."""

    class Recorder(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.exc_info and record.exc_info[1]:
                history.add(h.Raised(record.exc_info[1], is_logged=True))

    with mock.patch.multiple(logging.getLogger("rowlock"), handlers=[Recorder(logging.WARNING)], propagate=False):
        yield
