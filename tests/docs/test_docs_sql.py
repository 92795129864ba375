"""contributing/sql.md shows the SQL that the code builds, and the two tables.md have every table and column."""

import re
from collections import defaultdict
from pathlib import Path

from rowlock.model.attempts.suspects import SuspectPolicy
from rowlock.store.dialects.postgresql import queries as sql
from rowlock.store.dialects.postgresql.dialect import PostgreSQL
from rowlock.store.jobs import settle
from rowlock.store.schema import metadata

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "contributing" / "sql.md"
TABLES = [ROOT / "docs" / "reference/tables.md", ROOT / "contributing" / "tables.md"]


def test_the_statements_on_the_page_are_those_of_the_code() -> None:
    dialect, now = PostgreSQL(), "clock_timestamp()"
    success = settle._SUCCEEDED
    extend = f"lease_expires_at = {dialect.plus_ms('{now}', '{lease_ms}')}"
    assert re.findall(r"```sql\n(.*?)\n```", PAGE.read_text(), re.DOTALL) == [
        sql.claim("statement_timestamp()", SuspectPolicy.ONE).strip(),
        sql.fenced_update(extend, now, (), False).strip(),
        sql.fenced_update(settle._assignments(dialect, success), now, (), False).strip(),
    ]


def test_the_page_explains_every_column_in_one_sentence() -> None:
    # contract: S2
    page = "".join(path.read_text(encoding="utf-8") for path in TABLES)
    sections = defaultdict[str, str](str)  # both pages have a part of `rowlock_job`
    for name, section in re.findall(r"^#+ (rowlock_\w+)\n(.*?)(?=^#+ |\Z)", page, re.DOTALL | re.MULTILINE):
        sections[name] += section
    assert sections.keys() == metadata.tables.keys()
    for name, table in metadata.tables.items():
        told: list[str] = []
        for columns, sentence in re.findall(r"^\| (`.*?`) \| (.*) \|$", sections[name], re.MULTILINE):
            assert sentence.endswith("."), columns
            assert ". " not in sentence, columns
            if numbered := re.fullmatch(r"`(\w+_)0` to `\1(\d+)`", columns):
                told += [f"{numbered[1]}{n}" for n in range(int(numbered[2]) + 1)]
            else:
                told += re.findall(r"`(\w+)`", columns)
        assert sorted(told) == sorted(column.name for column in table.columns), name
