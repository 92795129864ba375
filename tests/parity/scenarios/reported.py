"""What users have reported in Celery's tracker about tasks. A number is an issue of github.com/celery/celery."""

import datetime as dt
import decimal
import sys
import threading
import time
import uuid

import billiard
from celery import Task, chord, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.result import allow_join_result
from celery.worker.request import Request

from parity.kit import note, noted, notes, outcome, scenario, until
from parity.program import celery
from parity.scenarios.canvas import add, fail, say, total


@celery.task(bind=True)
def describe(self, tries):
    request = self.request
    if request.retries < tries:
        raise self.retry(countdown=0)
    route = request.delivery_info
    return [request.get("tenant"), route["priority"], route["routing_key"], request.shadow, request.timelimit]


@scenario(["acme", 6, "celery", "alias", [50, 40]])
def a_retry_keeps_its_headers_and_priority():
    """5654, 7523"""
    options = {"headers": {"tenant": "acme"}, "priority": 6, "time_limit": 50, "soft_time_limit": 40}
    return outcome(describe.apply_async([2], shadow="alias", **options))


@celery.task(bind=True)
def retry_twice(self, name="first"):
    note(name)
    if name == "first":
        self.retry(args=["a"], countdown=0, throw=False)
        self.retry(args=["b"], countdown=0, throw=False)


@scenario(["a", "b", "first"])
def a_task_sends_two_retries():
    """1675"""
    retry_twice.delay()
    until(lambda: len(notes()) == 3)
    return sorted(notes())


@celery.task(bind=True)
def send_itself(self, left):
    if left:
        self.apply_async([left - 1], task_id=self.request.id)
        raise Ignore
    return "done"


@scenario("done")
def a_task_sends_itself_with_its_own_id():
    return outcome(send_itself.delay(2))


@scenario(["a", "b"])
def two_waiting_tasks_share_an_id():
    task_id = str(uuid.uuid4())
    for name in "ab":
        say.apply_async([name], task_id=task_id, countdown=1)
    until(lambda: len(notes()) == 2)
    return sorted(notes())


@celery.task
def now():
    return time.time()


@scenario({"early": False, "past": 2, "negative": 2, "far": "PENDING"})
def an_eta_has_any_zone_and_distance():
    """855, 4245"""
    eta = dt.datetime.now(dt.timezone(dt.timedelta(hours=-7))) + dt.timedelta(seconds=0.5)
    far = add.apply_async([1, 1], eta=dt.datetime(2200, 1, 1, tzinfo=dt.UTC))
    return {
        "past": outcome(add.apply_async([1, 1], eta=dt.datetime(1960, 1, 1, tzinfo=dt.UTC))),
        "negative": outcome(add.apply_async([1, 1], countdown=-5)),
        "early": outcome(now.apply_async(eta=eta)) < eta.timestamp() - 0.01,
        "far": far.state,
    }


@celery.task
def show(*values):
    return ascii(values)


@scenario([True, True])
def odd_arguments_arrive_unchanged():
    values = (
        *(dt.datetime(2020, 1, 2, tzinfo=dt.UTC).date(), uuid.UUID(int=7), decimal.Decimal("1.10"), b"\xff\x00"),
        *("nul \x00", "half \ud83d", float("inf"), float("nan"), 1e22, -0.0, 2**70, {"z": 1, "a": 2}),
    )
    return [outcome(show.apply_async(values, compression=each)) == ascii(values) for each in (None, "gzip")]


@celery.task(bind=True)
def become(self, other):
    return self.replace(celery.signature(other))


@scenario([5, "ValueError", ["errback", "link"]])
def a_replacement_inherits_callbacks():
    """6189, 6441"""
    good = become.apply_async([add.s(1, 1) | add.s(3)], link=say.si("link"))
    bad = (become.s(fail.si()) | say.si("next")).on_error(say.si("errback")).delay()
    until(lambda: len(notes()) == 2)
    return [outcome(good), outcome(bad), sorted(notes())]


@celery.task(bind=True)
def flaky_add(self, a, b):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return a + b


@scenario(16)
def every_part_of_a_canvas_retries():
    header = [flaky_add.s(1, 2) | flaky_add.s(3), become.s(flaky_add.s(4, 5))]
    return outcome((chord(header, total.s()) | flaky_add.s(1)).delay())


@scenario([[[0, 2], [4, 6], [8]], 0])
def chunks_and_an_empty_chord_end():
    chunks = add.chunks(zip(range(5), range(5), strict=True), 2).apply_async()
    return [[outcome(each) for each in chunks], outcome(chord([], total.s()).delay())]


@scenario(["ChordError", ["errback"]])
def a_revoked_member_fails_its_chord():
    """5346, 10527"""
    result = chord([add.s(1, 1), say.si("member").set(countdown=3600)], total.s().on_error(say.si("errback"))).delay()
    result.parent[1].revoke()
    noted("errback")
    return [outcome(result), notes()]


@celery.task
def wait_for(line):
    note("waiting")
    return noted(line)


@scenario(["TaskRevokedError", False])
def a_later_task_of_a_chain_is_revoked():
    result = (wait_for.si("go on") | say.si("second")).delay()
    noted("waiting")
    result.revoke()
    until(result.ready, 10)
    note("go on")
    outcome(result.parent)
    outcome(add.delay(1, 1))
    return [outcome(result), "second" in notes()]


@celery.task
def watched(seconds):
    try:
        note("began")
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        note("tidied")


@signals.task_revoked.connect(sender=watched)
def note_revoked(request, terminated, expired, **_):
    note(f"{request.args} {bool(terminated)} {bool(expired)}")


@scenario([True, True, True], slow=True)
def task_revoked_is_sent():
    """5350"""
    watched.apply_async([1], countdown=10).revoke()
    watched.apply_async([2], countdown=0.2, expires=0.1)
    running = watched.delay(100)
    noted("began")
    running.revoke(terminate=True)
    return [noted(line) for line in ("[1] False False", "[2] False True", "[100] True False")]


@scenario(True)
def sigusr1_lets_a_revoked_task_tidy():
    result = watched.delay(100)
    noted("began")
    result.revoke(terminate=True, signal="SIGUSR1")
    return noted("tidied") and noted("[100] True False")


@celery.task(bind=True, soft_time_limit=2)
def retry_when_slow(self):
    try:
        time.sleep(0 if self.request.retries else 100)
    except SoftTimeLimitExceeded as error:
        raise self.retry(exc=error, countdown=0, soft_time_limit=60) from error
    return self.request.retries


@scenario(1, slow=True)
def a_soft_limit_leads_to_a_retry():
    return outcome(retry_when_slow.delay())


class NotingRequest(Request):
    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        note("timeout")


class NotingTask(Task):
    Request = NotingRequest


@celery.task(base=NotingTask, time_limit=2, acks_late=True, acks_on_failure_or_timeout=False)
def stuck_once():
    note("began")
    time.sleep(100 if len(notes()) == 1 else 0)


@scenario(["began", "began", "timeout"], slow=True)
def an_unacknowledged_timeout_runs_again():
    """9596"""
    stuck_once.delay()
    until(lambda: len(notes()) == 3)
    return sorted(notes())


@celery.task(bind=True, acks_late=True)
def reject_often(self, times):
    note(bool(self.request.delivery_info["redelivered"]))
    if len(notes()) <= times:
        raise Reject(requeue=True)


@scenario(["False", "True"])
def a_requeued_task_is_redelivered():
    """2840"""
    outcome(reject_often.delay(1))
    return notes()


@scenario(13, slow=True)
def a_task_is_requeued_a_dozen_times():
    outcome(reject_often.delay(12))
    return len(notes())


@celery.task
def leave():
    sys.exit(0)


@scenario(["WorkerLostError", ["errback"]], slow=True)
def a_task_calls_sys_exit():
    """4250"""
    result = leave.apply_async(link_error=say.si("errback"))
    noted("errback")
    return [outcome(result), notes()]


@celery.task
def unserializable():
    return object()


@scenario(["EncodeError", "TypeError", ["errback"]])
def a_bad_result_or_call_fails():
    result = unserializable.apply_async(link_error=say.si("errback"))
    noted("errback")
    return [outcome(result), outcome(celery.send_task(add.name, [1])), notes()]


@celery.task(bind=True, track_started=True)
def traced(self):
    if not self.request.retries:
        raise self.retry(countdown=0)


def note_signal(signal, sender, request=None, **_):
    if traced.name in (sender, getattr(sender, "name", None), getattr(request, "name", None)):
        note(signal.name)


SIGNALS = "before_task_publish", "after_task_publish", "task_received", "task_prerun", "task_postrun"
for name in (*SIGNALS, "task_retry", "task_success"):
    getattr(signals, name).connect(note_signal)


@scenario(sorted([*SIGNALS, *SIGNALS, "task_retry", "task_success"]))
def each_signal_is_sent_once_for_a_try():
    outcome(traced.delay())
    until(lambda: len(notes()) >= 12)
    return sorted(notes())


@celery.task
def delegate():
    """Send from a thread and from a forked process, and wait for a task."""
    for kind in (threading.Thread, billiard.Process):
        helper = kind(target=say.delay, args=[kind.__name__])
        helper.start()
        helper.join()
    return outcome(add.delay(1, 2))


@scenario([3, ["Process", "Thread"]])
def a_task_sends_from_a_thread_and_a_process():
    result = outcome(delegate.delay())
    until(lambda: len(notes()) == 2)
    return [result, sorted(notes())]


@celery.task
def run_inline():
    with allow_join_result():
        return (flaky_add.s(1, 2) | add.s(3)).apply().get()


@scenario(6)
def a_task_applies_a_chain_that_retries():
    return outcome(run_inline.delay())


@scenario([2, 2, 2])
def ids_and_priorities_are_odd():
    unique = uuid.uuid4()
    options = [{"task_id": f"{unique} Zoë: 100%_" + "x" * 100}, {"priority": 255}, {"headers": {"at": unique}}]
    return [outcome(add.apply_async([1, 1], **each)) for each in options]
