"""The precision of a custom column type, to which a lease's end is rounded up."""

from collections.abc import Callable
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.features.queue_tables.sql.time_precision import MICROSECOND, unit_of
from rowlock.store.connections.database import Database


@pytest.mark.parametrize(
    ("read", "unit"),
    [
        pytest.param(lambda at: at.replace(microsecond=0), timedelta(seconds=1), id="seconds"),
        pytest.param(lambda at: at.replace(second=0, microsecond=0), timedelta(minutes=1), id="minutes"),
        pytest.param(lambda at: at.only_of_the_drivers_class, MICROSECOND, id="needs the driver"),
        pytest.param(lambda at: at + timedelta(hours=1), MICROSECOND, id="needs the server to convert"),
    ],
)
def test_the_precision_is_the_finest_unless_a_round_trip_shows_another(
    tmp_path: Path, read: Callable[[datetime], datetime], unit: timedelta
) -> None:
    class Custom(sa.TypeDecorator[datetime]):
        impl = sa.DateTime
        cache_ok = True

        def process_result_value(self, value: Any, dialect: Any) -> datetime:
            return read(value)

    url = sa.make_url(f"sqlite:///{tmp_path}/jobs.db")
    with closing(Database("default", url)) as db, sa.create_engine(url, poolclass=sa.NullPool).connect() as conn:
        assert unit_of(conn, db, sa.Column("until", Custom)) == unit
