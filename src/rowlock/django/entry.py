"""The application for Rowlock's command line and child processes, which start without `django.setup()`."""

import django
from django.apps import apps

from rowlock.django.application import DjangoApp, get_app


def load() -> DjangoApp:
    """Set Django up from `DJANGO_SETTINGS_MODULE`, and return the application with all tasks."""
    if not apps.ready:
        django.setup()
    app = get_app()
    app.load_tasks()
    return app


def load_for_handlers() -> None:
    """Set up a process that runs tasks with `executor="process"`."""
    load().configure_for_worker()
