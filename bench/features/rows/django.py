"""Django's tasks. A backlog is enqueued one by one in a transaction, which counts."""

from __future__ import annotations

from typing import Any

from bench.features.harness import Run, row


@row(50)
def enqueue(run: Run) -> None:
    from bench.features.programs.django_tasks import plain

    for size in run.sizes:
        with run.measure(size):
            for n in range(size):
                plain.enqueue(n)


@row(50)
def backlog(run: Run) -> None:
    from bench.features.programs.django_tasks import plain

    _backlog(run, plain)


@row(15)
def transactional(run: Run) -> None:
    from bench.features.programs.django_tasks import transactional

    _backlog(run, transactional)


@row(20)
def get_result(run: Run) -> None:
    from bench.features.programs.django_tasks import plain

    for size in run.sizes:
        ids = [plain.enqueue(n).id for n in range(size)]
        with run.measure(size):
            for id in ids:
                plain.get_result(id)


def _backlog(run: Run, task: Any) -> None:
    from django.db.transaction import atomic

    from rowlock.django import app

    run.enter_context(app.worker_thread())
    for size in run.sizes:
        with run.measure(size, finishes=size), atomic():
            for n in range(size):
                task.enqueue(n)
