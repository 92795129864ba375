"""Keep your Celery tasks, and let Rowlock be their broker. Needs `rowlock[celery]`.

`adapter.py` explains the design.
"""

from celery import Celery

from rowlock import App
from rowlock.celery.adapter import Adapter

__all__ = ["attach"]


def attach(celery: Celery, app: App | None = None, *, event_broker: str | None = None) -> None:
    """Store the tasks of a Celery application as jobs. `celery worker` then consumes them from the database.

    Call it right after you create the Celery application. It reads no configuration and connects to nothing.
    From then on, `delay` and `apply_async` join the caller's transaction, as an enqueue does. The default of the
    setting `job.timeout_max_ms` becomes a day.

    A later Celery application with the same name replaces this one, so an application factory can call it each time.
    Create any other one with `set_as_current=False`, or else sending a `shared_task` raises `DeclarationError`.

    Args:
        celery: The Celery application.
        app: The Rowlock application. Leave it out in a Django project.
        event_broker: The URL of a broker that gets Celery's events, for Flower and exporters. None drops them.

    Raises:
        DeclarationError: An argument has a wrong type, `celery` is attached to another application already, or this
            version of Celery isn't supported.
    """
    Adapter.attach(celery, app, event_broker)
