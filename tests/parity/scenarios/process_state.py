"""A task changes the state of its process. Its follow-up and the tasks after it must still run."""

import logging.config
import os
import signal
import tempfile
import threading

from celery import Celery, shared_task
from sqlalchemy import make_url

from parity.kit import outcome, scenario, start_worker
from parity.program import DATABASE_URL, celery


def create_an_application():
    Celery("billing", broker="memory://").send_task("billing.refresh")


def replace_the_default_application():
    Celery("shop", broker="memory://", set_as_current=False).set_default()


def change_the_directory():
    os.chdir(tempfile.mkdtemp(dir="."))


def replace_the_environment():
    os.environ.clear()
    os.environ.update(PGHOSTADDR="127.0.0.9", PGPORT="1", PGDATABASE="other", PGOPTIONS="-c search_path=other")


def replace_signal_handlers():
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGTERM, signal.SIGCHLD, signal.SIGALRM, signal.SIGUSR1):
            signal.signal(number, signal.SIG_IGN)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)


def replace_the_logging():
    logging.shutdown()
    logging.config.dictConfig({"version": 1})
    logging.setLogRecordFactory(logging.LogRecord)


CHANGES = (
    *(change_the_directory, replace_the_environment, create_an_application, replace_the_default_application),
    *(replace_signal_handlers, replace_the_logging),
)


@celery.task(acks_late=True)
def change(*indexes):
    for index in indexes:
        CHANGES[index]()


@celery.task
def follow(_):
    return "followed"


def after_each_change(pool):
    """Rowlock's URL depends on the working directory or on the environment. The first task changes both."""
    url, environment = make_url(DATABASE_URL), {}
    if url.get_backend_name() == "sqlite":
        environment = {"PARITY_DATABASE": "sqlite:///shop.db"}
    elif url.get_backend_name() == "postgresql":
        without = url._replace(port=None, database=None).render_as_string(hide_password=False)
        environment = {"PARITY_DATABASE": without, "PGPORT": str(url.port), "PGDATABASE": url.database}
    start_worker("--concurrency=1", f"--pool={pool}", **environment)
    for indexes in [(0, 1), *((each,) for each in range(2, len(CHANGES)))]:
        if (seen := outcome((change.s(*indexes) | follow.s()).delay())) != "followed":
            return [CHANGES[indexes[0]].__name__, seen]
    return "all followed"


@scenario("all followed", own_worker=True)
def a_task_changes_its_process():
    return after_each_change("prefork")


@scenario("all followed", own_worker=True, slow=True)
def a_task_changes_the_process_of_solo():
    return after_each_change("solo")


@scenario("all followed", own_worker=True, slow=True)
def a_task_changes_the_process_of_threads():
    return after_each_change("threads")


@shared_task
def shared():
    return "shared"


@celery.task
def call_another_service():
    Celery("billing", broker=celery.conf.broker_url, backend=celery.backend_cls)


@celery.task
def send_shared():
    return shared.delay().id


@scenario("shared", own_worker=True, slow=True)
def a_shared_task_is_sent_after_another_application_was_created():
    start_worker("--concurrency=1")
    outcome(call_another_service.delay())
    return outcome(celery.AsyncResult(outcome(send_shared.delay())))
