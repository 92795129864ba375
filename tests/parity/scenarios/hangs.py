"""One of the worker's processes hangs, or a task keeps it busy for longer than a lease."""

import ctypes
import json
import os
import signal
import socket
import time
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

from celery import signals

from parity.kit import note, noted, notes, outcome, scenario, start_worker, until
from parity.program import FOLDER, app, celery
from parity.scenarios.worker import meet

LEASE_S = 6


def start(*options):
    """Start a worker with a short lease. Return it, and a function that asks `ping` and both health checks."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = {"job": {"lease_ms": LEASE_S * 1000, "poll_ms": 50}, "health": {"host": "127.0.0.1", "port": port}}
    worker = start_worker(f"--hostname=w{port}@host", *options, PARITY_SETTINGS=json.dumps(settings))

    def passes(check):
        try:
            return urlopen(f"http://127.0.0.1:{port}/healthz/{check}", timeout=30).status == 200
        except HTTPError:
            return False
        except URLError:  # it doesn't listen yet
            return None

    def probes():
        pong = bool(celery.control.ping([f"w{port}@host"], timeout=1))
        return {pong, passes("live"), passes("ready")} if app else {pong}

    assert until(lambda: probes() == {True})
    return worker, probes


@signals.task_received.connect
def audit(request, **_):
    if request.name == audited.name:
        note("hangs")
        noted("go on")


@celery.task
def audited():
    return "audited"


@celery.task
def once(name):
    note(name)
    return name


@scenario({"fails": True, "recovers": True, "results": [True, "audited", "a", "b"], "starts": 1}, own_worker=True)
def a_worker_whose_main_process_hangs_fails_its_probes():
    _, probes = start("--concurrency=4")
    results = [meet.delay("began", "go on")]
    noted("began")
    results.append(audited.delay())
    noted("hangs")
    results += [once.delay("a"), once.delay("b")]
    fails = until(lambda: probes() == {False})
    if app:  # the two that it hasn't received go back, and it claims them no more
        assert until(lambda: [job.attempt for job in app.jobs.list(job=once.name, state="pending").items] == [0, 0])
        assert probes() == {False}
        running = [job.job for job in app.jobs.list(state="running").items]
        assert running == [audited.name, meet.name], running
    note("go on")
    recovers = until(lambda: probes() == {True})
    return {"fails": fails, "recovers": recovers, "results": list(map(outcome, results)), "starts": notes().count("a")}


@scenario({"running": True, "waiting": "a", "starts": [1, 1]}, own_worker=True, slow=True)
def another_worker_takes_over_from_a_stopped_main_process():
    worker, probes = start()
    running = meet.delay("began", "go on")
    noted("began")
    worker.process.send_signal(signal.SIGSTOP)
    assert until(lambda: probes() == {False})
    waiting = once.delay("a")
    start()
    until(waiting.ready, 10)  # Redis may have answered the stopped worker's request for a message
    assert waiting.ready() or not app
    worker.process.send_signal(signal.SIGCONT)
    assert until(lambda: probes() == {True})
    note("go on")
    return {
        "running": outcome(running),
        "waiting": outcome(waiting),
        "starts": list(map(notes().count, ("began", "a"))),
    }


@celery.task(acks_late=True)
def solve(fifo):
    """Wait in one call of a C library that keeps the GIL, until the scenario opens the named pipe."""
    note("start")
    ctypes.PyDLL(None).open(fifo.encode(), os.O_RDONLY)
    note("end")
    return "solved"


def keep_the_gil(pool):
    os.mkfifo(fifo := str(FOLDER / f"fifo-{pool}"))
    _, probes = start(f"--pool={pool}")
    result = solve.delay(fifo)
    noted("start")
    start(f"--pool={pool}")
    time.sleep(2 * LEASE_S)
    assert not app or probes() == {pool == "solo"}
    os.close(os.open(fifo, os.O_WRONLY))
    return [outcome(result), notes()]


@scenario(["solved", ["start", "end"]], own_worker=True, slow=True)
def a_task_keeps_the_gil_with_solo():
    return keep_the_gil("solo")


@scenario(["solved", ["start", "end"]], own_worker=True, slow=True)
def a_task_keeps_the_gil_with_threads():
    return keep_the_gil("threads")
