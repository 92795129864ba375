from __future__ import annotations  # many users' modules still have string annotations

import functools
import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import IntegrityError, transaction
from django.tasks import signals, task

import rowlock
from rowlock import Retry
from rowlock.django import app
from shop.models import Note
from support.waiting import wait_until


@task
def echo(value: "NotImported" = None, other=None):  # noqa: F821, UP037
    return value


@task
def write(text):
    Note.objects.create(text=text)


@task
async def awrite(text):
    return (await Note.objects.acreate(text=text)).text


@task(max_attempts=2, backoff="1h", takes_context=True)
def fail(context):
    Note.objects.create(text=f"attempt {context.attempt} after {len(context.task_result.errors)} errors")
    raise OSError("secret text")


@dataclass(frozen=True)
class Declined(Exception):
    code: str


@task(max_attempts=1)
def decline():
    raise Declined("sync")


@task(max_attempts=1)
async def adecline():
    raise Declined("async")


@task(max_attempts=1, transactional=True)
def decline_atomically():
    Note.objects.create(text="rolled back")
    raise Declined("transactional")


@task
def greet(value="all"):
    return rowlock.current_context().headers["a"]


@task
def not_json():
    return {1, 2}


@task(max_attempts=1)
def break_query():
    with transaction.atomic(durable=True):
        pass
    Note.objects.create(text=None)


@task(transactional=True, max_attempts=1, timeout=60)
def book(text, then=None):
    note = Note.objects.create(text=text, data={"a": [1]})
    write.enqueue(f"child of {text}")
    transaction.on_commit(lambda: Note.objects.create(text=f"callback of {text}"))
    if then == "raise":
        raise ValueError
    if then == "swallow":
        with suppress(IntegrityError):
            Note.objects.create(text=None)
        return None
    if then == "bad callback":
        transaction.on_commit(lambda: 1 / 0)
    if then == "wait":
        Path("started").touch()
        wait_until(Path("proceed").exists, 60)
    return Note.objects.get(pk=note.pk).data


@task(transactional=True, max_attempts=100, timeout=2, lease=2.5, backoff=0.1)
def count(number):
    Note.objects.exists()
    Note.objects.create(text=str(number))
    with suppress(FileNotFoundError):
        Path(f"kill-{number}").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.01)


@task(key="doc:{doc}", lock="doc:{doc}")
def index(doc, version=0):
    rowlock.current_context().progress(1, 2)
    return version


@task(lock="doc:{doc}", ordered=True)
def revise(doc):
    pass


def with_client(function):
    @functools.wraps(function)
    def wrapper(*args, loud=False, **kwargs):
        return function("CLIENT" if loud else "client", *args, **kwargs)

    return wrapper


@task
@with_client
def decorated(client, number):
    return [client, number]


@task
def third_party():
    pass


@task(executor="process")
def in_process():
    Note.objects.exists()
    return os.getpid()


both = threading.Barrier(2, timeout=30)


@task(max_attempts=1)
async def meet():
    await sync_to_async(both.wait)()


@task(schedule="0 0 29 2 *", catch_up="latest")
def leap_day():
    Note.objects.create(text="leap day")


@app.job(max_attempts=1, timeout=60, transactional=True, keep_result="1h")
def typed(day: date) -> date:
    Note.objects.create(text=f"year {day.year}")
    return day


def on_finished(task_result, **_):
    if task_result.args == ["signal"]:
        Note.objects.create(text=f"finished with {task_result.return_value}")


signals.task_finished.connect(on_finished)


@task
def remind_as_it_was(user, legacy=False):
    pass


def with_legacy(user: Note, legacy):
    return remind.prepare(-user)


@task(accepts=[with_legacy], takes_context=True)
def remind(context, user):
    return Retry(delay=60) if context.attempt == 1 else user


approval = rowlock.Signal[bool]("approval")


@task(max_attempts=1)
def fulfil(in_atomic=False):
    ctx = rowlock.current_context()

    def book(text):
        Note.objects.create(text=text)
        if text == "undone":
            raise ConnectionError

    if in_atomic:
        with transaction.atomic():
            ctx.step("wrong", int)
    ctx.transaction("book", book, "booked")
    with suppress(rowlock.errors.StepFailed):
        ctx.transaction("broken", book, "undone")
    return [*ctx.children("parts", [echo.prepare(1), echo.prepare()]), ctx.wait_signal("ok", approval, timeout="3d")]


@task
def waits_for_children():
    rowlock.current_context().children("parts", [echo.using(delay="1d").prepare() for _ in range(2)])


@task
def sell(in_step):
    ctx = rowlock.current_context()
    ctx.transaction("payout", lambda: echo.enqueue().id) if in_step else echo.enqueue()
    ctx.sleep("rest", "1d")


@task
async def asell():
    await echo.aenqueue()
    await rowlock.current_context().asleep("rest", "1d")


votes = rowlock.Published[list[bool]]("votes")


@task(key="vote:{topic}")
def vote(topic, so_far=()):
    ctx = rowlock.current_context()
    so_far = (*so_far, ctx.wait_signal("vote", approval, timeout="3d"))
    ctx.publish("counted", votes, list(so_far))
    if ctx.run_number < 3:
        ctx.continue_as_new(topic, so_far=so_far)
    return so_far


@task
def reserve():
    ctx = rowlock.current_context()
    ctx.add_compensation("release", write.prepare("released"))
    ctx.transaction("reserve", lambda: Note.objects.create(text=f"reserved {ctx.run_number}").pk)
    ctx.sleep("rest", "1d")


@task
async def areserve():
    ctx = rowlock.current_context()
    await ctx.aadd_compensation("release", awrite.prepare("released async"))
    await ctx.astep("reserve", write_nothing)


@task
def deliver():
    ctx = rowlock.current_context()
    if changed:
        return
    ctx.add_compensation("release", write.prepare("released"))
    ctx.point_of_no_return()
    ctx.sleep("rest", "1d")
    ctx.step("ship", write.call, "shipped")


async def write_nothing():
    raise rowlock.Dead("out of stock")


changed = []


@task
def renamed():
    ctx = rowlock.current_context()
    ctx.step("pay" if changed else "charge", write.call, "charged")
    ctx.sleep("rest", "1d")


@task
async def forgetful():
    ctx = rowlock.current_context()
    if ctx.await_signal("ok", approval, timeout="3d"):
        await ctx.astep("pay", awrite.acall, "paid")


@task
async def afulfil():
    ctx = rowlock.current_context()
    return [await ctx.achild("part", awrite.prepare("child")), await ctx.await_signal("ok", approval, timeout="3d")]


@task
async def aparallel():
    ctx = rowlock.current_context()

    async def decline():
        raise rowlock.Dead("declined")

    steps = ctx.astep("charge", decline), ctx.astep("reserve", awrite.acall, "reserved")
    charge, _ = await ctx.agather(*steps, return_exceptions=True)
    await ctx.asleep("rest", "1d")
    return charge.step


@task
def preorder():
    ctx = rowlock.current_context()
    ctx.cancel_after("7d")
    Note.objects.create(text=ctx.idempotency_key)
    ctx.sleep("design", "1d")
    ctx.sleep("production", "90d")
