"""Single tasks: arguments, retries, limits and revocations."""

import decimal
import os
import signal
import time

import sqlalchemy as sa
from celery import signals
from celery.exceptions import Ignore, SoftTimeLimitExceeded

from parity import kit
from parity.kit import note, noted, notes, outcome, scenario, until
from parity.program import DATABASE_URL, celery
from support.urls import sync_url

decimal.getcontext().rounding = decimal.ROUND_HALF_UP


@celery.task
def size(value):
    return len(value)


@scenario(2_000_000)
def an_argument_has_megabytes():
    return outcome(size.delay("x" * 2_000_000))


@scenario(16)
def a_masked_argument_arrives():
    return outcome(size.apply_async(kwargs={"value": "4111222233334444"}, kwargsrepr="{'value': '****'}"))


@celery.task
def price():
    return str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))


@scenario("2.67")
def the_context_of_the_import_holds():
    return outcome(price.delay())


@celery.task(bind=True, autoretry_for=(ConnectionError,), max_retries=2, default_retry_delay=0.1)
def charge(self, failures):
    note(self.request.retries)
    if self.request.retries < failures:
        raise ConnectionError
    return "charged"


@scenario(["charged", "ConnectionError", ["0", "1", "0", "1", "2"]])
def retries_end_with_a_success_or_the_last_error():
    return [outcome(charge.delay(1)), outcome(charge.delay(9)), notes()]


@celery.task(bind=True)
def own_state(self):
    self.update_state(state="SUCCESS", meta="by hand")
    raise Ignore


@scenario("by hand")
def an_ignored_task_keeps_its_state():
    return outcome(own_state.delay())


@celery.task
def export():
    try:
        note("locked")
        time.sleep(100)
    finally:
        note("released")


@scenario(["locked", "released"])
def terminating_runs_finally():
    result = export.delay()
    noted("locked")
    result.revoke(terminate=True)
    noted("released")
    return notes()


@celery.task(time_limit=1)
def stuck():
    time.sleep(100)


@signals.task_failure.connect(sender=stuck)
def note_failure(exception, **_):
    note(type(exception).__name__)


@celery.task
def other():
    until(lambda: "alarm" in notes(), 1)
    note("other")


@celery.task
def alarm(request, error, traceback):
    note("alarm")


@scenario(["TimeLimitExceeded", {"signal": True, "before the backlog": True}])
def a_hard_limit_is_reported_at_once():
    result = stuck.apply_async(link_error=alarm.s())
    for each in [other.delay() for _ in range(40)]:
        outcome(each)
    return [outcome(result), {"signal": noted("TimeLimitExceeded"), "before the backlog": notes().index("alarm") < 30}]


def die_once():
    note("began")
    if len(notes()) == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


die = celery.task(name="die", acks_late=True)(die_once)
die_and_return = celery.task(name="die_and_return", acks_late=True, reject_on_worker_lost=True)(die_once)


@scenario(["WorkerLostError", ["began"]], slow=True)
def a_task_whose_child_dies_fails():
    return [outcome(die.delay()), notes()]


@scenario("survived")
def reject_on_worker_lost_runs_it_again():
    return outcome(die_and_return.delay())


@celery.task(autoretry_for=(sa.exc.OperationalError,), default_retry_delay=1, max_retries=100, acks_late=True)
def save():
    note("began")
    noted("down")
    try:
        sa.create_engine(sync_url(sa.make_url(DATABASE_URL)), poolclass=sa.NullPool).connect().close()
    finally:
        note("tried")
    return "saved"


@scenario("saved", server=True)
def a_retry_survives_an_outage():
    result = save.delay()
    noted("began")
    kit.proxy.mode("reset")
    note("down")
    noted("tried")
    time.sleep(6)
    kit.proxy.mode("pass")
    return outcome(result)


@scenario(["2.67", "2.67"], server=True)
def a_sender_goes_on_after_a_lost_connection():
    first = outcome(price.delay())
    kit.proxy.mode("reset")
    kit.proxy.mode("pass")
    return [first, outcome(price.delay())]


@celery.task
def newsletter():
    # This is the signal of a soft limit. Celery's own timer starts earlier, so it could fire before the `try`.
    # It arrives between two sends, because on either broker a send can swallow its exception (K2).
    try:
        price.apply_async(countdown=3600, queue="unserved", ignore_result=True)
        signal.raise_signal(signal.SIGUSR1)
    except SoftTimeLimitExceeded:
        price.apply_async(countdown=3600, queue="unserved", ignore_result=True)
        return "goes on later"


@scenario(["goes on later"] * 3)
def a_task_can_enqueue_after_its_soft_limit():
    return [outcome(newsletter.delay()) for _ in range(3)]
