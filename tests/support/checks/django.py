"""Checks of docs/guides/set-up/django.md. Each runs a test in the page's project."""

from typing import Any

from support.checks import run_django_tests

VIEWS = """
from django.test import TestCase, override_settings
from django.urls import path
from rowlock.django.testing import drain
from shop import tasks, views

urlpatterns = [path("exports/<str:id>/", views.status), path("exports/<str:id>/cancel/", views.cancel)]

@override_settings(ROOT_URLCONF=__name__)
class Views(TestCase):
    def test_status(self):
        url = f"/exports/{tasks.export.enqueue(3).id}/"
        assert self.client.get(url).json() == {"status": "READY", "done": 0}
        drain()
        assert self.client.get(url).json() == {"status": "SUCCESSFUL", "done": 3}
        assert self.client.post(f"{url}cancel/").json()["status"] == "SUCCESSFUL"

    def test_cancel(self):
        url = f"/exports/{tasks.export.enqueue(3).id}/cancel/"
        for _ in range(2):
            assert self.client.post(url).json() == {"status": "FAILED", "done": 0}
        assert drain() == 0

    def test_other_ids(self):
        number = tasks.export.enqueue(3).id.partition("-")[0]
        for id in number, f"{number}-task-{32 * '0'}", tasks.create_team.enqueue("Sales").id:
            assert self.client.get(f"/exports/{id}/").status_code == 404
            assert self.client.post(f"/exports/{id}/cancel/").status_code == 404
        assert drain() == 2
"""
BULK = """
from django.contrib.auth.models import Group, User
from django.db import transaction
from django.test import TestCase
from rowlock.django.testing import drain
from shop.signup import welcome_all

class Bulk(TestCase):
    def test_welcome_all(self):
        ids = [User.objects.create_user(name).pk for name in ("ann", "bob")]
        with transaction.atomic():
            welcome_all(ids)
            transaction.set_rollback(True)
        assert drain() == 0
        welcome_all(ids)
        assert drain() == 2
        assert Group.objects.get().user_set.count() == 2
"""


def the_views_show_and_cancel_only_a_signed_export(page: Any) -> None:
    run_django_tests("check_views", VIEWS)


def a_bulk_enqueue_joins_the_transaction(page: Any) -> None:
    run_django_tests("check_bulk", BULK)
