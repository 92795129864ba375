"""Checks of docs/guides/production/retention.md."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from sqlalchemy import insert, select

from rowlock.testing import TestApp


def only_the_sent_message_is_deleted(page: Any) -> None:
    with TestApp(page.app, now=datetime(2027, 1, 31, tzinfo=UTC)) as t:
        page.metadata.create_all(t.engine())
        with t.engine().begin() as connection:
            rows = [{"status": status, "created_at": datetime(2027, 1, 1, tzinfo=UTC)} for status in ("sent", "draft")]
            connection.execute(insert(page.message), rows)
        assert t.sweep().swept == 1
        with t.engine().connect() as connection:
            assert connection.execute(select(page.message.c.status)).scalars().all() == ["draft"]
