"""The project of the rows `django.*`."""

import os

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.tasks import task
from sqlalchemy import make_url

from bench.django_backends import database_settings
from bench.features.harness import URL, finish
from bench.places import Place

settings.configure(
    INSTALLED_APPS=["rowlock.django"],
    DATABASES={"default": database_settings(Place(make_url(os.environ[URL]).get_backend_name(), os.environ[URL]))},
    TASKS={"default": {"BACKEND": "rowlock.django.Backend"}},
)
django.setup()
call_command("migrate", verbosity=0)


@task
def plain(n: int) -> None:
    finish()


@task
def write(n: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO note (n) VALUES (%s)", [n])
    finish()


@task(transactional=True)
def transactional(n: int) -> None:
    finish()
