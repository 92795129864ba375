"""Runs a test on each of the four databases. A server that can't be reached is skipped, and the last lines say so."""

from datetime import UTC, datetime

import pytest

OPTIONS = {"now": datetime(2030, 1, 1, 9, 30, tzinfo=UTC), "leases": "declared"}
SERVERS = [
    pytest.param(name, marks=pytest.mark.rowlock(name, **OPTIONS)) for name in ("postgresql", "mariadb", "mysql")
]


@pytest.fixture(params=[pytest.param("sqlite", marks=pytest.mark.rowlock(**OPTIONS)), *SERVERS])
def every_database() -> None:
    """Repeat the test. The marker of each repetition tells the fixture `rowlock_test` which database to use."""
