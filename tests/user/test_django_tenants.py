"""With django-tenants, all tenants share the job table, so only the public schema's users can open it (G6)."""

from pathlib import Path

import pytest

from support.django_site import Site

pytestmark = pytest.mark.rest


@pytest.mark.parametrize("public", ["public", "shared"])
def test_a_tenants_superuser_can_neither_see_nor_cancel_jobs(tmp_path: Path, public: str) -> None:
    # contract: G3, G6
    settings = "INSTALLED_APPS += WEB_APPS" + ("" if public == "public" else f"\nPUBLIC_SCHEMA_NAME = {public!r}")
    Site(tmp_path, "sqlite:///site.db", settings=settings).run(
        f"""
        from django.contrib.auth.models import User
        from django.test import Client

        browser = Client()
        browser.force_login(User.objects.create_superuser("ann"))
        id = job_id_of(tasks.echo.enqueue().id)
        pages = ["/admin/rowlock/job/", "/ops/jobs/", f"/ops/jobs/jobs/{{id}}"]

        connection.schema_name = "acme"  # as django-tenants' middleware does
        assert [browser.get(page).status_code for page in pages] == [403, 403, 403]
        assert browser.post(pages[0], {{"action": "cancel", "id": id}}).status_code == 403
        assert app.jobs.get(id).state == "pending"
        index = browser.get("/admin/")
        assert index.status_code == 200 and pages[0] not in index.text

        connection.schema_name = {public!r}
        assert [browser.get(page).status_code for page in pages] == [200, 200, 200]
        assert pages[0] in browser.get("/admin/").text
        """,
        migrate=True,
    )
