"""Checks of docs/guides/production/retention.md."""

import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from sqlalchemy import insert, select

from rowlock.testing import TestApp
from support.django_site import Site


def only_the_sent_message_is_deleted(page: Any) -> None:
    with TestApp(page.app, now=datetime(2027, 1, 31, tzinfo=UTC)) as t:
        page.metadata.create_all(t.engine())
        with t.engine().begin() as connection:
            rows = [{"status": status, "created_at": datetime(2027, 1, 1, tzinfo=UTC)} for status in ("sent", "draft")]
            connection.execute(insert(page.message), rows)
        assert t.sweep().swept == 1
        with t.engine().connect() as connection:
            assert connection.execute(select(page.message.c.status)).scalars().all() == ["draft"]


SESSIONS = """
from datetime import timedelta
from django.contrib.sessions.models import Session
from django.utils import timezone

for key, hours in (("expired", -1), ("valid", 1)):
    Session.objects.create(session_key=key, expire_date=timezone.now() + timedelta(hours=hours))
app.run_burst()
assert [each.pk for each in Session.objects.all()] == ["valid"]
"""


def expired_sessions_are_deleted(_page: Any) -> None:
    site = Site(Path.cwd(), "sqlite:///site.db", settings="INSTALLED_APPS += ['django.contrib.sessions']")
    shutil.copy("shop/tasks.py", site.folder / "shop/tasks.py")
    site.run(SESSIONS, migrate=True)
