"""The Celery application of the scenarios. The environment chooses its broker."""

import fcntl
import json
import os
import pkgutil
import zlib
from pathlib import Path

from celery import Celery, signals

FOLDER = Path(os.environ["PARITY_FOLDER"])
DATABASE_URL = os.environ["PARITY_DATABASE"]
"""The application's database. The program on Redis has one, too."""
REDIS_URL = os.environ.get("PARITY_REDIS")
IS_ROWLOCK = REDIS_URL is None
IS_DJANGO = "DJANGO_SETTINGS_MODULE" in os.environ

MODULES = [
    f"parity.scenarios.{each.name}"
    for each in pkgutil.iter_modules([str(Path(__file__).with_name("scenarios"))])
    if each.name.startswith("django_") == IS_DJANGO
]

celery = Celery("shop", broker=REDIS_URL, backend=f"db+sqlite:///{FOLDER}/results.db", include=MODULES)
celery.conf.update(result_chord_retry_interval=0.2, **json.loads(os.environ.get("PARITY_CONF", "{}")))

app = None
"""The Rowlock application. None on Redis, and in Django."""
if IS_ROWLOCK:
    from rowlock import App
    from rowlock.celery import attach

    if not IS_DJANGO:  # `celery worker` must outlast this deadline
        settings = {"runtime": {"mode": "worker", "shutdown_ms": 100}, "job": {"poll_ms": 50}}
        app = App(DATABASE_URL, settings=settings | json.loads(os.environ.get("PARITY_SETTINGS", "{}")))
    attach(celery, app)

signals.worker_ready.connect(lambda **_: (FOLDER / f"ready-{os.getpid()}").touch(), weak=False)


@signals.task_prerun.connect
def wait_for_the_last_try(task, task_id, **_):
    """Celery sends a retry before it stores the state RETRY, which could then overwrite the retry's result."""
    if not task.request.is_eager:
        task.request.try_lock = (FOLDER / f"try-{zlib.crc32(task_id.encode())}").open("w")
        fcntl.flock(task.request.try_lock, fcntl.LOCK_EX)


@signals.task_postrun.connect
def let_the_next_try_start(task, **_):
    if not task.request.is_eager:
        task.request.try_lock.close()
