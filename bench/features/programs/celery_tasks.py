"""The program of the rows `celery.*`. They share it with `celery worker`."""

import os

from celery import Celery, Task
from celery.signals import task_postrun

from bench.features.harness import URL, finish
from bench.features.meter import count_sqlite_statements
from rowlock import App
from rowlock.celery import attach

count_sqlite_statements()
app = App(os.environ[URL])
celery = Celery("bench")
attach(celery, app)


@celery.task
def nothing(*results: object) -> None: ...


@celery.task(bind=True)
def retry_once(task: Task) -> None:
    if not task.request.retries:
        raise task.retry(countdown=0)


@task_postrun.connect
def count_run(**_: object) -> None:
    finish()
