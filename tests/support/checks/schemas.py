"""Checks of docs/guides/production/schemas.md."""

from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def each_job_stays_in_its_schema(page: Any) -> None:
    with TestApp(page.app) as t:
        page.place_orders()
        assert sorted(printed(t.drain)) == ["invoice 7 of acme", "invoice 8 of globex"]
