"""What users have reported in Celery's tracker about workers. A number is an issue of github.com/celery/celery."""

import os
import signal
import time

from celery import signals
from celery.utils.nodenames import worker_direct
from celery.worker.request import Request
from kombu import Exchange, Queue

from parity.kit import note, noted, notes, outcome, scenario, start_worker, until
from parity.program import FOLDER, celery
from parity.scenarios.canvas import add, say
from parity.scenarios.reported import describe, wait_for

FEEDS = Queue("feeds", Exchange("news", type="topic"), routing_key="feed.#")
VIDEOS = Queue("videos", Exchange("media"), routing_key="media.video")
if "ROUTED" in os.environ:
    celery.conf.task_queues = [FEEDS, VIDEOS, Queue("mail: Zoë/high")]


@scenario([2, "videos", "mail: Zoë/high", "w@host.dq2"], own_worker=True, slow=True)
def tasks_and_retries_follow_their_routes():
    """6698"""
    start_worker("--hostname=w@host", conf={"worker_direct": True}, ROUTED="1")
    by_topic = outcome(add.apply_async([1, 1], queue=FEEDS, routing_key="feed.import"))
    queues = VIDEOS, "mail: Zoë/high", worker_direct("w@host")
    return [by_topic, *(outcome(describe.apply_async([1], queue=each))[2] for each in queues)]


@scenario(["0", "3", "9"], own_worker=True, slow=True)
def a_backlog_runs_by_priority():
    results = [say.apply_async([each], priority=each) for each in (9, 0, 3)]
    start_worker("--concurrency=1", "--prefetch-multiplier=1")
    for each in results:
        outcome(each)
    return notes()


@celery.task(bind=True)
def retry_at_the_end(self):
    if not self.request.retries:
        note("waiting")
        noted("go on")
        raise self.retry(countdown=0)
    return 1


@scenario([0, 3], own_worker=True, slow=True)
def a_retry_during_a_shutdown_runs_on_the_next_worker():
    worker, result = start_worker(), (retry_at_the_end.s() | add.s(2)).delay()
    noted("waiting")
    worker.process.terminate()
    until(lambda: "Warm shutdown" in worker.log)
    note("go on")
    code = worker.process.wait(60)
    start_worker()
    return [code, outcome(result)]


class NotedRequest(Request):
    """A cold shutdown ends only the tasks whose start Celery's main process has heard of. It waits for the others."""

    def on_accepted(self, pid, time_accepted):
        super().on_accepted(pid, time_accepted)
        note("accepted")


@celery.task(acks_late=True, Request=NotedRequest)
def long_at_first():
    note("began")
    time.sleep(100 if notes().count("began") == 1 else 0)


@scenario(["began", "began"], own_worker=True, slow=True)
def a_cold_shutdown_returns_a_task_with_acks_late():
    """610"""
    worker = start_worker()
    long_at_first.delay()
    noted("began")
    noted("accepted")
    worker.process.send_signal(signal.SIGQUIT)
    worker.process.wait(60)
    start_worker()
    until(lambda: notes().count("began") == 2, 30)
    return [line for line in notes() if line != "accepted"]


@scenario([True, 2], own_worker=True, slow=True)
def sighup_restarts_the_worker():
    """68, 662"""
    worker, result = start_worker(f"--pidfile={FOLDER}/worker.pid"), wait_for.delay("go on")
    noted("waiting")
    (ready := FOLDER / f"ready-{worker.process.pid}").unlink()
    worker.process.send_signal(signal.SIGHUP)
    until(lambda: "Restarting" in worker.log)
    note("go on")
    until(ready.exists)
    return [outcome(result), outcome(add.delay(1, 1))]


@scenario([True, 1], own_worker=True, slow=True)
def ctrl_c_reaches_all_processes():
    """2700"""
    worker, result = start_worker(), wait_for.delay("go on")
    noted("waiting")
    os.killpg(worker.process.pid, signal.SIGINT)
    until(lambda: "Warm shutdown" in worker.log)
    note("go on")
    return [outcome(result), worker.process.wait(60)]


@celery.task
def process_id():
    return os.getpid()


if "NOTE_CHILDREN" in os.environ:
    signals.worker_process_init.connect(lambda **_: note(f"init {os.getpid()}"), weak=False)
    signals.worker_process_shutdown.connect(lambda **_: note(f"end {os.getpid()}"), weak=False)


@scenario({"children": 3, "signals": True}, own_worker=True, slow=True)
def a_memory_limit_recycles_each_child():
    start_worker("--max-memory-per-child=1", NOTE_CHILDREN="1")
    children = set(map(outcome, [process_id.delay() for _ in range(3)]))
    return {"children": len(children), "signals": all(noted(f"init {n}") and noted(f"end {n}") for n in children)}
