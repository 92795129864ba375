"""Django's tasks. A backlog is enqueued one by one in a transaction, which counts."""

from typing import Any

from bench.features import floor
from bench.features.harness import Run, row


@row(50)
def enqueue(run: Run) -> None:
    from bench.features.programs.django_tasks import plain

    for size in run.sizes:
        with run.measure(size):
            for n in range(size):
                plain.enqueue(n)


@row(50, floor=floor.Plain)
def backlog(run: Run) -> None:
    from bench.features.programs.django_tasks import plain

    _backlog(run, plain)


@row(25, floor=floor.Plain)
def one_write(run: Run) -> None:
    """The task inserts a row, with Django's default of `CONN_MAX_AGE = 0`."""
    from django.db import connection

    from bench.features.programs.django_tasks import write

    connection.settings_dict["CONN_MAX_AGE"] = 0
    run.here.execute("CREATE TABLE note (n integer)")
    _backlog(run, write)


@row(15, floor=floor.Transactional)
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

    run.app = app
    run.start_worker(floor_handler=lambda: task.func(0))
    for size in run.sizes:
        with run.measure(size, finishes=size), atomic():
            for n in range(size):
                task.enqueue(n)
