"""What Rowlock's lists and counts say about tasks. Redis has none, so there only Celery's own view is compared."""

import marshal
import os
import random
import time
from uuid import uuid4

from celery import signals
from kombu.exceptions import ChannelError
from kombu.serialization import register

from parity.kit import note, notes, outcome, scenario, start_worker, until
from parity.program import FOLDER, app, celery
from rowlock import State

register("packed", marshal.dumps, marshal.loads, content_type="application/x-packed", content_encoding="binary")


def ends(result):
    """Return the state and the category of each of a task's jobs, oldest first."""
    if app is None:
        return None

    def jobs():
        return app.jobs.list(job=report.name, search=result.id).items[::-1]

    until(lambda: all(job.finished_at for job in jobs()))
    return [[job.state, job.category] for job in jobs()]


@celery.task(bind=True)
def report(self, failures=0):
    if self.request.retries < failures:
        raise self.retry(exc=ConnectionError(), countdown=0, max_retries=failures)
    note("ran")
    return "sent"


@scenario(["TaskRevokedError", None], on_rowlock=["TaskRevokedError", [["cancelled", "expired"]]])
def an_expired_task_is_cancelled():
    result = report.apply_async(countdown=0.5, expires=0.1)
    return [outcome(result), ends(result)]


@scenario(["sent", {}], on_rowlock=["sent", {"retried": 2, "succeeded": 1}], own_worker=True)
def only_the_try_that_returned_counts_as_succeeded():
    start_worker("--queues=counted")
    result = report.apply_async([2], queue="counted")
    seen, _ = outcome(result), ends(result)
    return [seen, {each.state: each.count for each in (app.jobs.counts() if app else ()) if each.queue == "counted"}]


def length():
    with celery.connection_for_read() as connection:
        try:
            return connection.channel().queue_declare("celery", passive=True).message_count
        except ChannelError:  # Redis deletes an empty list
            return 0


@scenario(0, own_worker=True)
def revoked_ids_are_in_no_queues_length():
    def waiting():
        return length() + sum(each.count for each in (app.jobs.counts(states=[State.PENDING]) if app else ()))

    before = waiting()
    celery.control.revoke([str(uuid4()) for _ in range(20)])
    celery.control.revoke_by_stamped_headers({"order": "7"})
    return waiting() - before


@scenario(3, on_rowlock=1, own_worker=True)
def a_revoked_task_leaves_its_queue_at_once():
    before, results = length(), [report.delay() for _ in range(3)]
    celery.control.revoke([each.id for each in results[1:]])
    return length() - before


@celery.task
def measure(data):
    return len(data)


@scenario(16 * 2**20, own_worker=True, slow=True)
def a_binary_message_can_have_16_mib():
    start_worker(conf={"accept_content": ["json", "packed"]})
    return outcome(measure.apply_async([random.randbytes(16 * 2**20)], serializer="packed"))


@signals.worker_process_init.connect
def load_a_model(**_):
    if os.environ.get("LOADS_SLOWLY") and notes():
        (FOLDER / "loading").touch()
        time.sleep(100)


@scenario(["sent", 2], on_rowlock=["WorkerLostError", 1, "attempts_exhausted", True], own_worker=True, slow=True)
def a_task_that_may_never_have_started_says_so():
    conf = {"worker_proc_alive_timeout": 200, "broker_transport_options": {"visibility_timeout": 2}}
    worker = start_worker("--concurrency=1", "--max-tasks-per-child=1", conf=conf, LOADS_SLOWLY="1")
    outcome(report.delay())
    until((FOLDER / "loading").exists)
    result = report.delay()
    until(lambda: f"{result.id}] received" in worker.log)
    worker.kill()
    time.sleep(2)  # Redis's visibility timeout
    start_worker(conf=conf)
    if app is None:
        until(result.ready, 120)
        return [outcome(result), len(notes())]
    return [outcome(result), len(notes()), ends(result)[0][1], "may never have started" in str(result.result)]
