"""Connects progress reports to the core."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy.engine import Connection
from typing_extensions import override

from rowlock.features.progress import sql
from rowlock.store import schema
from rowlock.store.feature import Attached, StoreFeature, TableRetention
from rowlock.store.sql_context import SqlContext


class ProgressFeature(StoreFeature):
    """Saves what `ctx.progress` reports, and shows it in the job's record."""

    name = "progress"
    tables = {schema.progress: TableRetention("updated_at", "7d")}

    @override
    def save(self, conn: Connection, db: SqlContext, attached: Sequence[Attached]) -> None:
        sql.save(conn, db, attached)

    @override
    def record_fields(self, conn: Connection, job_id: int) -> Mapping[str, Any]:
        return {"progress": sql.of(conn, job_id)}
