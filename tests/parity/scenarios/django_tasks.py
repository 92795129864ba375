"""Tasks and beat in a Django project."""

from django.db import transaction

from parity import kit
from parity.kit import Process, note, notes, outcome, scenario, start_worker, until
from parity.program import celery


@celery.task(bind=True)
@transaction.atomic
def charge(self):
    if not self.request.retries:
        raise self.retry(exc=OSError("the bank is busy"), countdown=0.1)
    return "charged"


@scenario("charged")
def a_retry_inside_atomic_runs():
    return outcome(charge.delay())


@celery.task
def tick():
    note("tick")
    return "tick"


@celery.task(bind=True)
@transaction.atomic
def hand_over(self):
    return self.replace(tick.si())


@scenario("tick")
def a_replacement_inside_atomic_runs():
    return outcome(hand_over.delay())


@scenario(True, own_worker=True, server=True)
def beat_goes_on_after_a_lost_connection():
    start_worker()  # a shared one would run the last ticks during the next scenario
    Process("beat", conf={"beat_schedule": {"tick": {"task": tick.name, "schedule": 1}}})
    until(notes)
    kit.proxy.mode("reset")
    kit.proxy.mode("pass")
    before = len(notes())
    return until(lambda: len(notes()) > before + 2)
