"""What users have reported in Celery's tracker about Django. A number is an issue of github.com/celery/celery."""

from contextlib import suppress

from django.db import connection, transaction

from parity.kit import note, noted, notes, outcome, scenario, until
from parity.program import celery


@celery.task
def confirm(what):
    note(what)


@celery.task(bind=True)
def book(self):
    with transaction.atomic():
        transaction.on_commit(lambda: confirm.delay(f"try {self.request.retries}"))
        if not self.request.retries:
            raise self.retry(countdown=0)


@scenario(["try 1"])
def on_commit_sends_only_for_the_try_that_commits():
    outcome(book.delay())
    noted("try 1")
    return notes()


@celery.task(bind=True)
def spoil(self, how):
    if self.request.retries:
        return "recovered"
    with transaction.atomic(), connection.cursor() as cursor:
        if how == "closed":
            connection.connection.close()
        with suppress(Exception):
            cursor.execute("SELECT * FROM missing")
        raise self.retry(countdown=0)


@scenario(["recovered", "recovered"])
def a_retry_leaves_a_broken_transaction():
    """621"""
    ids = [spoil.delay(how).id for how in ("aborted", "closed")]
    # With mysqlclient, Django can't roll back a closed connection. So that try fails after it has sent its retry.
    until(lambda: all(celery.AsyncResult(id).successful() for id in ids))  # one result object would keep the failure
    return [outcome(celery.AsyncResult(id)) for id in ids]


@celery.task
def close_connection():
    connection.ensure_connection()
    connection.connection.close()


@scenario(True)
def a_chain_goes_on_after_a_task_closed_its_connection():
    """621"""
    (close_connection.si() | confirm.si("next")).delay()
    return noted("next")
