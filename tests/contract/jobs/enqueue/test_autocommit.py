"""A caller's autocommit mode is detected with every supported SQLAlchemy."""

from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.store.dialects.enqueue import driver_autocommits


@pytest.mark.core
async def test_autocommit_is_detected_on_sync_and_async_drivers(engine: sa.Engine, async_engine: Any) -> None:
    # contract: E2
    with engine.connect() as conn:
        assert not driver_autocommits(conn)
        assert driver_autocommits(conn.execution_options(isolation_level="AUTOCOMMIT"))
    async with async_engine() as made, made.connect() as conn:
        assert not await conn.run_sync(driver_autocommits)
        await conn.execution_options(isolation_level="AUTOCOMMIT")
        assert await conn.run_sync(driver_autocommits)
