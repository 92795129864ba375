"""Settings and options of the worker: each works as on Redis, or the start names it."""

import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from celery.utils import worker_direct

from parity.kit import Process, note, notes, outcome, scenario, start_worker, until
from parity.program import celery


@celery.task
def visit(name):
    note(name)


@scenario("uuulll", on_rowlock="the start names it", own_worker=True)
def an_order_of_queues_holds_or_is_named():
    for queue in ["b_low"] * 3 + ["a_urgent"] * 3:
        visit.apply_async([queue[2]], queue=queue)
    conf = {"broker_transport_options": {"queue_order_strategy": "sorted"}}
    worker = start_worker("--queues=a_urgent,b_low", "--concurrency=1", conf=conf)
    until(lambda: len(notes()) == 6)
    return "the start names it" if "broker_transport_options.queue_order_strategy" in worker.log else "".join(notes())


@scenario(["direct"], own_worker=True, slow=True)
def a_task_reaches_one_worker_directly():
    start_worker("--hostname=one@shop", conf={"worker_direct": True})
    outcome(visit.apply_async(["direct"], queue=worker_direct("one@shop")))
    return notes()


@scenario(True, own_worker=True, server=True)
def a_worker_drops_root_and_keeps_its_home():
    """Without root, a HOME that nobody may enter has the same effect."""
    user = 65534 if os.getuid() == 0 and can_import_as(65534) else os.getuid()
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).chmod(0o777)
        (folder / "home").mkdir(0)
        options = [f"--uid={user}", f"--gid={user}"] if user != os.getuid() else []
        worker = Process("worker", "--concurrency=1", *options, PARITY_FOLDER=name, HOME=f"{name}/home")
        visit.delay("ran")
        until((folder / "notes").exists)
        worker.kill()
        return (folder / "notes").stat().st_uid == user


def can_import_as(user):
    with suppress(PermissionError):
        return subprocess.run([sys.executable, "-c", "import rowlock"], user=user, cwd="/", check=False).returncode == 0
    return False
