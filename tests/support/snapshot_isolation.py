"""MariaDB's `innodb_snapshot_isolation`, which is on by default since 11.6.2.

With it, a transaction that locks a row that is newer than its snapshot ends with error 1020. The tests set it in their
URL, so that each session starts as on such a server, and the server's own settings stay as they are.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.urls import plain

_SHOW = "SHOW SESSION VARIABLES LIKE 'innodb_snapshot_isolation'"


@contextmanager
def as_chosen(request: pytest.FixtureRequest, database: Database) -> Iterator[None]:
    """Apply `--snapshot-isolation` to a test's database. Without that option, turn it on only for the races."""
    default = "on" if request.path.parent.name == "races" else "off"
    value = request.config.getoption("snapshot_isolation") or default
    with pytest.MonkeyPatch.context() as patch:
        if database.dialect == "mariadb" and _server_differs(database, value):
            url = database.parsed.update_query_dict({"init_command": f"SET innodb_snapshot_isolation = {value}"})
            patch.setattr(database, "parsed", url)
            patch.setattr(database, "url", plain(url))
        yield


def _server_differs(database: Database, value: str) -> bool:
    """Return whether the server has another value. An older server has none."""
    return any(own != value.upper() for _, own in database.server.run(_SHOW))


def is_on(engine: sa.Engine) -> bool:
    """Return whether this engine's sessions have it."""
    if engine.name != "mariadb":
        return False
    with engine.connect() as conn:
        return [value for _, value in conn.exec_driver_sql(_SHOW)] == ["ON"]
