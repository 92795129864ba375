"""The admin and the dashboard, through Django's test clients."""

import re
from io import StringIO
from unittest.mock import patch

from asgiref.sync import async_to_sync
from django.contrib.admin import AdminSite
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import TestCase
from django.urls import reverse

from rowlock.django import app
from rowlock.django.result_ids import job_id_of
from rowlock.django.testing import drain
from shop import tasks

LIST = "/admin/rowlock/job/"


def confirmation(response):
    return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', response.text))


class Permissions(TestCase):  # contract: G3, G6
    def setUp(self):
        self.result_id = tasks.echo.enqueue("private-argument").id
        self.id = job_id_of(self.result_id)
        self.page = f"/ops/jobs/jobs/{self.id}"
        self.user = User.objects.create(username="ann", is_staff=True)
        self.client.force_login(self.user)

    def grant(self, codename):
        self.user.user_permissions.add(Permission.objects.get(codename=codename))

    def test_the_standard_pages_of_an_admin_exist_and_change_nothing(self):
        User.objects.update(is_superuser=True)
        assert reverse("admin:rowlock_job_changelist") == LIST
        assert self.client.get(reverse("admin:rowlock_job_add")).status_code == 403
        for name in ("change", "delete", "history"):
            assert self.client.post(reverse(f"admin:rowlock_job_{name}", args=[self.id])).status_code in (302, 403)
        assert app.jobs.get(self.id).state == "pending"

    def test_reading(self):
        assert [self.client.get(path).status_code for path in (LIST, self.page)] == [403, 403]
        self.grant("view_job")
        self.assertContains(self.client.get(LIST), f'href="{self.page}"')
        self.assertNotContains(self.client.get(LIST, {"state": "dead"}), self.page)
        for query in ({"state": "x"}, {"after": "x"}, {"job": "\0"}):
            assert self.client.get(LIST, query).status_code == 400
        assert b"private-argument" not in self.client.get(self.page, {"show": "arguments"}).content
        self.grant("view_payload")
        self.async_client.force_login(self.user)
        self.assertContains(async_to_sync(self.async_client.get)(self.page, {"show": "arguments"}), "private-argument")
        self.client.logout()
        self.assertRedirects(self.client.get(self.page), f"/admin/login/?next={self.page}")

    def test_failing_jobs_are_listed_while_they_are_due_again(self):  # contract: O8
        self.grant("view_job")
        self.assertNotContains(self.client.get(LIST, {"state": "failing"}), f'href="{self.page}"')
        with connection.cursor() as cursor:
            cursor.execute("UPDATE rowlock_job SET attempt = 1, max_attempts = 3, error_class = 'bank.Timeout'")
        page = self.client.get(LIST, {"state": "failing"})
        for text in (f'href="{self.page}"', "bank.Timeout", "<option selected>failing</option>"):
            self.assertContains(page, text)

    def test_each_permission_grants_only_its_own_right(self):
        rights = {}
        for permission in Permission.objects.filter(content_type__app_label="rowlock"):
            self.user.user_permissions.set([permission])
            allowed = {
                "list": self.client.get(LIST).status_code == 200,
                "read": self.client.get(self.page).status_code == 200,
                "arguments": b"private-argument" in self.client.get(self.page, {"show": "arguments"}).content,
                "change": self.client.post(LIST, {"action": "replay", "id": self.id}).status_code != 403,
                "edit": self.client.get(f"{self.page}/update").status_code == 200,
            }
            rights[permission.codename] = {right for right in allowed if allowed[right]}
        assert rights == {
            "view_job": {"list", "read"},
            "change_job": {"list", "read", "change", "edit"},
            "view_payload": set(),
        }

    def test_malformed_requests(self):
        self.grant("view_job")
        assert self.client.get("/ops/jobs/in/%ff/").status_code == 404
        assert self.client.get(self.page, QUERY_STRING="a=\xff").status_code == 400
        assert self.client.get(self.page, CONTENT_LENGTH="x").status_code == 200  # Django reads it as 0

    def test_hints_name_manage_py_and_options(self):
        self.grant("view_job")
        self.assertContains(self.client.get("/ops/jobs/workers"), "<code>manage.py rowlock run</code>")
        id = tasks.fail.enqueue().id
        drain(allow_failures=True)
        self.assertContains(self.client.get(f"/ops/jobs/jobs/{job_id_of(id)}"), "<code>OPTIONS[&#34;ERRORS&#34;]")

    def test_dashboard_follows_the_admin_site(self):
        self.grant("view_job")
        assert self.client.get(self.page).status_code == 200
        with patch.object(AdminSite, "has_permission", return_value=False):  # such as a missing second factor
            assert self.client.get(self.page).status_code == 403
        User.objects.update(is_staff=False, is_superuser=True)
        assert self.client.get(self.page).status_code == 403
        with self.modify_settings(INSTALLED_APPS={"remove": "django.contrib.admin"}):
            assert self.client.get(self.page).status_code == 403
            User.objects.update(is_staff=True)
            assert self.client.get(self.page).status_code == 200

    def test_no_parameter_is_dropped(self):  # contract: O2
        self.grant("change_job")
        for query in ("state=dead&state=pending", "job=a&job=b"):
            assert self.client.get(f"{LIST}?{query}").status_code == 400
        assert self.client.get(f"{LIST}?job=&state=&utm_source=mail").status_code == 200
        assert self.client.post(LIST, {"action": ["replay", "cancel"], "id": self.id}).status_code == 400
        assert self.client.get("/ops/jobs/change?action=cancel&job=a&job=b").status_code == 400
        for options in (("--queue", "a", "--queue", "default"), ("--queue", "default", "--by", "--dry-run")):
            with self.assertRaisesMessage(CommandError, "exit code 2"):
                call_command("rowlock", "jobs", "cancel", "--yes", *options, stderr=StringIO())
        assert app.jobs.get(self.id).state == "pending"

    def test_a_cancel_does_not_promise_that_a_running_task_stops(self):  # contract: D2
        self.grant("change_job")
        response = self.client.post(LIST, {"action": "cancel", "id": self.id}, follow=True)
        self.assertContains(response, "1 job cancelled, or asked to stop if running")

    def test_the_list_and_a_replay_say_that_a_job_may_be_half_done(self):  # contract: H4, D3
        self.grant("change_job")
        with connection.cursor() as cursor:
            cursor.execute(
                "UPDATE rowlock_job SET state = 'dead', finished_at = created_at, attempt = 1, max_attempts = 1,"
                " error_category = 'attempts_exhausted', error_summary = 'private-message'"
            )
        self.assertContains(self.client.get(LIST), "dead (may be half done)")
        self.assertNotContains(self.client.get(LIST), "private-message")
        self.grant("view_payload")
        self.assertContains(self.client.get(LIST), "private-message")
        response = self.client.post(LIST, {"action": "replay", "id": self.id}, follow=True)
        self.assertContains(response, "1 job may be half done")
        assert app.jobs.get(self.id).state == "dead"
        assert self.client.post(LIST, confirmation(response) | {"previewed_at": "now"}).status_code == 400
        too_old = confirmation(response) | {"previewed_at": "2000-01-01T00:00:00+00:00"}  # it has died again since
        self.assertContains(self.client.post(LIST, too_old, follow=True), "0 jobs replayed. Skipped 1 job")
        self.assertContains(self.client.post(LIST, confirmation(response), follow=True), "1 job replayed")
        self.assertNotContains(self.client.get(LIST), "half done")

    def test_a_change_that_reaches_other_jobs_asks_first(self):  # contract: D2
        self.grant("change_job")
        id = job_id_of(tasks.waits_for_children.enqueue().id)
        drain()
        child = app.jobs.list(state="scheduled").items[0].id
        response = self.client.post(LIST, {"action": "cancel", "id": child})
        self.assertContains(response, "1 waiting parent job may fail")
        response = self.client.post(LIST, {"action": "cancel", "id": [id, self.id]})
        self.assertContains(response, "Cancel 1 of 2 selected jobs?")
        self.assertContains(response, "also cancels up to 2 child jobs")
        assert app.jobs.get(id).state == "pending"
        self.client.post(LIST, confirmation(response))
        assert app.jobs.get(id).state == "cancelled"

    def test_a_wrong_filter_returns_to_its_form(self):  # contract: D2
        self.grant("view_job")
        response = self.client.get(LIST, {"job": "shop.typed", "state": "ded"})
        self.assertContains(response, 'value="shop.typed"', status_code=400)
        self.assertContains(response, "Use one of", status_code=400)

    def test_an_action_without_a_login_says_that_nothing_was_changed(self):  # contract: D2
        self.grant("change_job")
        self.client.logout()
        form = {"action": "cancel", "id": self.id}
        self.assertContains(self.client.post(LIST, form, follow=True), "Nothing was changed")
        response = self.client.post("/ops/jobs/change", form, headers={"Referer": f"http://testserver{self.page}"})
        self.assertRedirects(response, f"/admin/login/?next={self.page}")
        self.client.force_login(self.user)
        self.assertContains(self.client.get(self.page), "Nothing was changed")
        self.assertNotContains(self.client.get(self.page), "Nothing was changed")
        assert app.jobs.get(self.id).state == "pending"

    def test_changing(self):
        self.grant("view_job")
        assert self.client.post(LIST, {"action": "cancel", "id": self.id}).status_code == 403
        self.grant("change_job")
        assert self.client.post("/ops/jobs/change", {"action": "cancel", "id": self.id}).status_code == 403  # no token
        self.assertContains(
            self.client.post(LIST, {"action": "replay", "id": self.id}, follow=True), "0 jobs replayed. Skipped 1 job"
        )
        assert app.jobs.get(self.id).state == "pending"
        self.client.post(LIST, {"action": "cancel", "id": self.id})
        assert tasks.echo.get_result(self.result_id).status == "FAILED"
