"""The first id of each table in a test's database.

If all began at 1, code could take one table's id for another's, or an attempt's number for an id, and still pass.
"""

from collections.abc import Collection

FIRST_JOB_ID = 3_000_000_001
"""Above 2³¹, so that a 32-bit cast or parameter fails."""
FIRST_IDS = {
    "rowlock_job": FIRST_JOB_ID,
    "rowlock_attempt": 10_000_001,
    "rowlock_batch": 20_000_001,
    "rowlock_signal": 30_000_001,
    "rowlock_debounce": 40_000_001,
    "rowlock_follow_up": 50_000_001,
    "rowlock_audit": 60_000_001,
    "rowlock_rate": 70_000_001,
}
FIRST_ROW_ID = 7_001
"""The same for all queue tables, because two of them must be able to have rows with the same id."""


def restart_ids(dialect: str, tables: Collection[str] = FIRST_IDS) -> list[str]:
    """Return the statements after which these empty tables begin at their first ids. On SQLite, they must be new."""
    if dialect == "sqlite":
        rows = ", ".join(f"('{table}', {FIRST_IDS[table] - 1})" for table in tables)
        return [f"INSERT INTO sqlite_sequence (name, seq) VALUES {rows}"]
    if dialect == "postgresql":
        calls = (f"setval(pg_get_serial_sequence('{table}', 'id'), {FIRST_IDS[table]}, false)" for table in tables)
        return [f"SELECT {', '.join(calls)}"]
    return [f"ALTER TABLE {table} AUTO_INCREMENT = {FIRST_IDS[table]}" for table in tables]
