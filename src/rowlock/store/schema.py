"""Rowlock's own tables, as the store's statements see them. The DDL is in `migrations`.

They are private, and only Rowlock writes to them. You can read them with SQL. Later versions may add columns.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import BigInteger, Column, Integer, MetaData, String, Table, Text
from sqlalchemy.types import TypeDecorator
from typing_extensions import override

from rowlock.store.fingerprints import plain
from rowlock.store.utc_datetime import Instant


class Fingerprint(TypeDecorator[str]):
    """A fingerprint, read without the mark of records that have a lock or a limit."""

    impl = String(64)
    cache_ok = True

    @override
    def process_result_value(self, value: str | None, dialect: Any) -> str | None:
        return None if value is None else plain(value)


metadata = MetaData()

job = Table(
    "rowlock_job",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("job", String(1024), nullable=False),
    Column("fingerprint", Fingerprint, nullable=False),
    Column("payload", Text, nullable=False),
    Column("key", String(1024)),
    Column("queue", String(128), nullable=False),
    Column("priority", Integer, nullable=False),
    Column("state", String(16), nullable=False),
    Column("run_at", Instant, nullable=False),
    Column("attempt", Integer, nullable=False),
    Column("max_attempts", Integer, nullable=False),
    Column("timeout_ms", Integer, nullable=False),
    Column("headers", Text),
    Column("token", String(64)),
    Column("lease", Instant),
    Column("claimed_by", String(255)),
    Column("error_category", String(32)),
    Column("error_class", String(255)),
    Column("error_summary", String(500)),
    Column("created_at", Instant, nullable=False),
    Column("claimed_at", Instant),
    Column("finished_at", Instant),
    Column("handed_back", Integer, nullable=False),
    Column("lock_name", String(1024)),
    Column("limit_name", String(1024)),
)

attempt = Table(
    "rowlock_attempt",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("record", BigInteger, nullable=False),
    Column("attempt", Integer, nullable=False),
    Column("worker", String(255)),
    Column("started_at", Instant),
    Column("ended_at", Instant, nullable=False),
    Column("outcome", String(32), nullable=False),
    Column("error_category", String(32)),
    Column("error_class", String(255)),
    Column("error_place", Text),
    Column("error_text", Text),
)
"""Attempts that didn't succeed."""

result = Table(
    "rowlock_result",
    metadata,
    Column("record", BigInteger, primary_key=True, autoincrement=False),
    Column("value", Text, nullable=False),
    Column("expires_at", Instant, nullable=False),
)
"""What the handlers of jobs with `keep_result` have returned."""

progress = Table(
    "rowlock_progress",
    metadata,
    Column("record", BigInteger, primary_key=True, autoincrement=False),
    Column("token", String(64), nullable=False),
    Column("done", BigInteger, nullable=False),
    Column("total", BigInteger),
    Column("note", String(500)),
    Column("updated_at", Instant, nullable=False),
)
"""How far the last attempts have got that said so."""

batch = Table(
    "rowlock_batch",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("job", String(1024), nullable=False),
    Column("request", Text, nullable=False),
    Column("waits_for", BigInteger),
    Column("created_at", Instant, nullable=False),
    Column("ended_at", Instant),
    Column("succeeded", BigInteger),
    Column("dead", BigInteger),
    Column("cancelled", BigInteger),
    Column("purged", BigInteger),
    Column("record", BigInteger),
)
"""Records that belong together. `request` becomes the record of `job` when all of them have ended."""

member = Table(
    "rowlock_member",
    metadata,
    Column("batch", BigInteger, primary_key=True, autoincrement=False),
    Column("record", BigInteger, primary_key=True, autoincrement=False),
    Column("outcome", String(16)),
    Column("added_by", BigInteger),  # the job whose handler added this one
)
"""The records of batches. `outcome` says how one ended that was deleted before its batch had ended."""

history = Table(
    "rowlock_history",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("at", Instant, nullable=False),
    Column("succeeded", BigInteger, nullable=False),
    Column("failed", BigInteger, nullable=False),
)
"""How many attempts succeeded and failed in each quarter of an hour. Each worker has rows of its own."""

meta = Table(
    "rowlock_meta",
    metadata,
    Column("name", String(64), primary_key=True),
    Column("value", String(255), nullable=False),
)

worker = Table(
    "rowlock_worker",
    metadata,
    Column("name", String(255), primary_key=True),
    Column("pid_namespace", String(64), nullable=False),
    Column("version", String(64), nullable=False),
    Column("queues", Text, nullable=False),
    Column("started_at", Instant, nullable=False),
    Column("seen_at", Instant, nullable=False),
    Column("ended_at", Instant),
)
"""The worker processes. In one `pid_namespace`, they see each other's process ids. `queues` has the slots, as JSON."""

program = Table(
    "rowlock_program",
    metadata,
    Column("pair", String(64), primary_key=True),
    Column("job", String(1024), nullable=False),
    Column("fingerprint", String(64), nullable=False),
    Column("announced_at", Instant, nullable=False),
)

cancel = Table(
    "rowlock_cancel",
    metadata,
    Column("id", BigInteger, primary_key=True, autoincrement=False),
    Column("asked_at", Instant, nullable=False),
    Column("asked_by", String(255)),
)
"""Records that somebody asked to cancel while they were in work; a row goes when that is carried out."""

cursor = Table(
    "rowlock_cursor",
    metadata,
    Column("name", String(1024), primary_key=True),
    Column("fingerprint", String(64), nullable=False),
    Column("last_minute", Instant, nullable=False),
    Column("updated_at", Instant, nullable=False),
    Column("last_run_at", Instant),
    Column("last_id", BigInteger),
    Column("paused_at", Instant),
)

audit = Table(
    "rowlock_audit",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("at", Instant, nullable=False),
    Column("action", String(32), nullable=False),
    Column("detail", Text, nullable=False),
    Column("count", BigInteger, nullable=False),
    Column("by", String(255)),
)

pause = Table(
    "rowlock_pause",
    metadata,
    Column("queue", String(128), primary_key=True),
    Column("paused_at", Instant, nullable=False),
)

sweep = Table(
    "rowlock_sweep",
    metadata,
    Column("name", String(64), primary_key=True),
    Column("token", String(64)),
    Column("lease", Instant),
    Column("next_at", Instant),
    Column("position", Text),
)

start = Table(
    "rowlock_start",
    metadata,
    Column("place", String(64), primary_key=True),
    Column("source", String(255), nullable=False),
    Column("record", String(255), nullable=False),
    Column("starts", Integer, nullable=False),
    Column("started_at", Instant, nullable=False),
)
"""Records that a row lock holds, or held when its process died."""

limit = Table(
    "rowlock_limit",
    metadata,
    Column("name", String(128), primary_key=True),
    Column("at_once", Integer),
    Column("rate", Integer),
    Column("every_ms", BigInteger),
    Column("set_at_once", Integer),
    Column("set_rate", Integer),
)
"""The limits as programs have declared them, and what an operator has set instead."""

rate = Table(
    "rowlock_rate",
    metadata,
    Column("id", BigInteger, primary_key=True),
    Column("limit_hash", String(64), nullable=False),
    Column("until", Instant, nullable=False),
    Column("starts", Integer, nullable=False),
)
"""The starts that count for a rate, one row for each claim, until they leave the window."""

line = Table(
    "rowlock_line",
    metadata,
    Column("fingerprint", String(64), primary_key=True),
    Column("queue", String(128), nullable=False),
    Column("job", String(1024), nullable=False),
    Column("lock_name", String(1024)),
    Column("limit_name", String(1024)),
    Column("opens_at", Instant, nullable=False),
)
"""The lines of records that wait for a full lock or limit. Before `opens_at`, none of them can start."""

# A caller's `schema_translate_map` is for the application's tables. SQLAlchemy has no public way to exempt a Table.
for _table in metadata.tables.values():
    _table._use_schema_map = False  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
