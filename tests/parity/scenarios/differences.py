"""What ends differently on Rowlock, on purpose. django_differences.py has the rest."""

import os
import signal
import time

from celery import chord

from parity.kit import note, noted, notes, outcome, scenario, start_worker, until
from parity.program import app, celery
from parity.scenarios import hangs
from parity.scenarios.connections import store, write_lock
from rowlock.errors import DatabaseBusy
from rowlock.worker.runtime import this_process
from support.kill import is_gone


@scenario(0, on_rowlock="an error that names a replacement")
def the_broker_has_no_redis_client():
    with celery.broker_connection() as connection:
        try:
            return connection.channel().client.llen("empty")
        except AttributeError as error:
            return "an error that names a replacement" if "queue_declare" in str(error) else str(error)


@celery.task(autoretry_for=(ConnectionError,), default_retry_delay=3600)
def call_bank():
    raise ConnectionError


def reported(words):
    """Return whether `rowlock status` reports these words. Celery has no such report."""
    return bool(app and until(lambda: words in str([each.summary for each in app.status().problems])))


@scenario(["RETRY", False], on_rowlock=["RETRY", True])
def waiting_retries_are_reported():
    results = [call_bank.delay() for _ in range(3)]
    until(lambda: all(each.state == "RETRY" for each in results))
    return [results[0].state, reported(f"3 jobs are failing: {call_bank.name} (ConnectionError)")]


@celery.task(ignore_result=True)
def part():
    note("part")


@scenario(2, on_rowlock=3)
def a_chord_ends_although_its_members_ignore_their_results():
    """With results in a database, such a chord waits forever on another broker."""
    chord([part.si(), part.si()], part.si()).apply_async(max_retries=300, interval=0.1)
    until(lambda: len(notes()) == (3 if app else 2))
    return len(notes())


@scenario(["NotRegistered", False], on_rowlock=["PENDING", True], slow=True)
def an_unknown_task_waits_for_a_worker_that_knows_it():
    result = celery.send_task("nobody.knows")
    return [result.state if app else outcome(result), reported("nobody.knows")]


@celery.task
def early():
    note("began")
    time.sleep(100)


@scenario("PENDING", on_rowlock="WorkerLostError", own_worker=True, slow=True)
def a_task_that_was_lost_with_its_worker_fails():
    worker, result = start_worker(), early.delay()
    noted("began")
    worker.kill()
    start_worker()
    return outcome(result) if app and until(result.ready, 120) else result.state


@scenario("sent", on_rowlock="DatabaseBusy", sqlite=True)
def delay_waits_only_briefly_for_sqlites_write_lock():
    with write_lock():
        try:
            store.delay()
        except DatabaseBusy:
            return "DatabaseBusy"
    return noted("stored") and "sent"


@celery.task(acks_late=True)
def export():
    note(os.getpid())
    return noted("go on")


@scenario({"stopped": False, "starts": 1}, on_rowlock={"stopped": True, "starts": 2}, own_worker=True, server=True)
def a_task_is_stopped_when_its_sidecar_stalls_for_a_lease():
    worker, _ = hangs.start()
    result, stopped = export.delay(), False
    child = int(until(notes)[0])
    if app:
        [sidecar] = (each.name for each in app.workers.list() if each.running)
        os.kill(pid := int(this_process.pid_of(sidecar)), signal.SIGSTOP)
        stopped = until(lambda: is_gone(child)) and "has lost its lease" in worker.log
        os.kill(pid, signal.SIGCONT)
    note("go on")
    assert outcome(result) is True
    return {"stopped": stopped, "starts": len(notes()) - 1}
