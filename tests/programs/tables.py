"""Direct access to a run's tables. It is much cheaper than `app.jobs`, and doesn't rely on the code under test."""

import json
import re
from typing import Any

import sqlalchemy as sa

from programs.history import Committed, Deleted, History, Seen
from rowlock.store import schema

LEDGER = sa.Table(
    "ledger",
    sa.MetaData(),
    sa.Column("id", sa.BigInteger),
    sa.Column("run", sa.Integer),
    sa.Column("name", sa.String(20)),
)
"""The program's own table. It has no key, so that a repeated write shows."""

_JOB = schema.job
_PLAIN_COLUMNS = ("id", "job", "state", "compensation", "error_category", "queue", "run_at", "expires_at")
_READ_JOBS = sa.select(*_JOB.c[*_PLAIN_COLUMNS, "run_number", "payload"]).order_by(_JOB.c.id)
_BELONGS_TO_JOBS = re.compile("job$|step|batch|signal|debounc|result|follow|cancel|member|child|compens")
_DAMAGED = "[]"


class Tables:
    def __init__(self, engine: sa.Engine, history: History) -> None:
        self._engine = engine
        self._history = history
        self._rows: dict[int, sa.Row[Any]] = {}
        self._intact_payloads: dict[int, str] = {}
        LEDGER.create(engine, checkfirst=True)
        self._write(LEDGER.delete())

    def observe(self) -> list[Seen]:
        """Add to the history how the jobs have changed. Return those that exist, oldest first."""
        rows = {row.id: row for row in self._read(_READ_JOBS)}
        for id in sorted(self._rows.keys() - rows.keys()):
            self._history.add(Deleted(id))
        for id, row in rows.items():
            if row != self._rows.get(id):
                self._history.add(_seen(row))
        self._rows = rows
        jobs = self._history.jobs()
        return [jobs[id] for id in rows]

    def observe_ledger(self) -> None:
        for row in self._read(LEDGER.select()):
            self._history.add(Committed(*row))

    def count_rows(self) -> dict[str, int]:
        """Count the jobs and the rows that belong to them, by table. Leave out empty tables."""
        names = filter(_BELONGS_TO_JOBS.search, schema.metadata.tables)
        counts = {name: self._read(sa.text(f"SELECT count(*) FROM {name}"))[0][0] for name in names}
        return {name: count for name, count in counts.items() if count}

    def damage_payload(self, id: int) -> None:
        """Make a job's arguments unreadable, so that a worker blocks it."""
        if self._rows[id].payload != _DAMAGED:
            self._intact_payloads[id] = self._rows[id].payload
            self._write(_JOB.update().where(_JOB.c.id == id).values(payload=_DAMAGED))

    def restore_payloads(self) -> None:
        for id, payload in self._intact_payloads.items():
            # A debounced call may have replaced the damaged arguments.
            self._write(_JOB.update().where(_JOB.c.id == id, _JOB.c.payload == _DAMAGED).values(payload=payload))
        self._intact_payloads.clear()

    def _read(self, statement: sa.Executable) -> list[sa.Row[Any]]:
        with self._engine.connect() as connection:
            return list(connection.execute(statement))

    def _write(self, statement: sa.Executable) -> None:
        with self._engine.begin() as connection:
            connection.execute(statement)


def _seen(row: sa.Row[Any]) -> Seen:
    arguments = json.loads(row.payload or "{}") or {}
    columns = {name: getattr(row, name) for name in _PLAIN_COLUMNS}
    return Seen(call=arguments.get("call"), run=row.run_number or 1, **columns)
