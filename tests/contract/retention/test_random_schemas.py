"""Retention loses and keeps no row wrongly, in random schemas (N7, N13). ROWLOCK_TEST_SEED chooses other ones."""

import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.random_schemas import faults_of
from support.zones import engine_in

FIRST_SEED = int(os.environ.get("ROWLOCK_TEST_SEED", "0"))
Faults = Callable[[range], dict[int, Any]]


@pytest.fixture
def faults(migrated_database: Database, engine: sa.Engine) -> Iterator[Faults]:
    """Return the faults of some seeds' schemas, by seed."""
    in_utc = engine_in("UTC", engine.url, pooled=True)
    other = None if engine.name == "sqlite" else f"{engine.url.database}0"
    if other is None:
        sa.event.listen(in_utc, "connect", lambda raw, _: raw.executescript("PRAGMA foreign_keys = ON"))
    else:
        with in_utc.begin() as conn:
            conn.exec_driver_sql(f"CREATE SCHEMA {other}")
    yield lambda seeds: {seed: found for seed in seeds if (found := faults_of(in_utc, FIRST_SEED + seed, other))}
    if other is not None:
        with in_utc.begin() as conn:
            conn.exec_driver_sql(f"DROP SCHEMA {other}")
    in_utc.dispose()


@pytest.mark.sql
def test_a_few_schemas(faults: Faults) -> None:
    # contract: N7, N13
    assert faults(range(4)) == {}


@pytest.mark.slow
@pytest.mark.sql("postgresql", "mariadb", "mysql")
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("first", [100, 200])
def test_two_hundred_schemas(faults: Faults, first: int) -> None:
    # contract: N7, N13
    assert faults(range(first, first + 100)) == {}
