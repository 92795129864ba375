"""contributing/sql.md shows the SQL that the code builds, and docs/tables.md has every table and column."""

from __future__ import annotations

import re
from pathlib import Path

from rowlock.model.suspects import Admit
from rowlock.store.dialects.postgresql import queries as sql
from rowlock.store.dialects.postgresql.dialect import PostgreSQL
from rowlock.store.jobs import settle
from rowlock.store.schema import metadata

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "contributing" / "sql.md"
TABLES = ROOT / "docs" / "tables.md"


def test_the_statements_on_the_page_are_those_of_the_code() -> None:
    dialect, now = PostgreSQL(), "clock_timestamp()"
    success = settle._SUCCEEDED
    extend = f"lease_expires_at = {dialect.plus_ms('{now}', '{lease_ms}')}"
    assert re.findall(r"```sql\n(.*?)\n```", PAGE.read_text(), re.DOTALL) == [
        sql.claim("statement_timestamp()", Admit.ONE).strip(),
        sql.fenced_update(extend, now, (), False).strip(),
        sql.fenced_update(settle._assignments(dialect, success), now, (), False).strip(),
    ]


def test_every_table_and_column_is_on_the_page() -> None:
    # contract: S2
    own, others = TABLES.read_text(encoding="utf-8").split("## The others")
    rows = {name: row for row in others.splitlines() for name in re.findall(r"^\| `(rowlock_\w+)`", row)}
    for name, table in metadata.tables.items():
        told = set(re.findall(r"`(\w+)`", own if name == "rowlock_job" else rows[name]))
        for prefix, last in re.findall(r"`(\w+_)0` to `\1(\d+)`", rows.get(name, "")):
            told |= {f"{prefix}{n}" for n in range(int(last) + 1)}
        assert told >= {column.name for column in table.columns}, name
