"""Queue tables on SQLite."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement

from rowlock.features.queue_tables.sql.dialects.base import TableDialect
from rowlock.store.sql_context import SqlContext


class SQLiteTables(TableDialect):
    """The hooks for SQLite."""

    def lock_file_path(self, db: SqlContext) -> Path | None:
        return Path(f"{os.path.realpath(str(db.url.database))}-rowlock-keys")

    def as_stored(self, column: Column[Any]) -> ColumnElement[Any]:
        return sa.cast(column, sa.LargeBinary())
