"""Statements use the primary key even when few jobs are running.

An index scan would wait for rows that others have locked (L4, L6) and lock unrelated rows (C2).
"""

import itertools
import re
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.model.attempts.settlement import Settlement, State
from rowlock.store.jobs.renew import renew, renew_one
from rowlock.store.jobs.settle import settle
from support.databases import Database
from support.jobtable import JobTable


@pytest.mark.databases(
    "mariadb", "mysql", reason="L4: InnoDB locks every row that it reads; other tests measure the other databases"
)
def test_rows_are_accessed_by_primary_key(database: Database, engine: sa.Engine) -> None:
    # contract: L4, C2
    sent: list[tuple[str, Any]] = []

    def note(_connection: Any, _cursor: Any, statement: str, params: Any, *_: Any) -> None:
        if re.search(r"rowlock_job\b.* IN \(\d", statement) and re.search("UPDATE", statement):
            sent.append((re.sub("^SET STATEMENT .* FOR (?=UPDATE)", "", statement), params))

    with JobTable(database) as table:
        sa.event.listen(table.db.engine(), "before_cursor_execute", note)
        for number, late in itertools.product(range(1, 4), range(3)):
            table.running(3, queue="others")
            table.add(number)
            table.claim(number)
            leases = table.running(number)
            table.db.run(renew, leases)
            table.db.run(renew_one, leases[0])
            table.db.run(settle, [Settlement(h.id, h.token, State.PENDING, "retry", delay_ms=1) for h in leases])
            table.clock.move(seconds=30 * late)
            table.rescue()
        assert len(sent) > 30
        plans = set[str]()
        with engine.connect() as connection:
            for statement, params in sent:
                for row in connection.exec_driver_sql(f"EXPLAIN {statement}", params).mappings():
                    if row["table"] in ("t", "rowlock_job"):
                        plans.add(f"{row['key']}: {statement}")
    assert {plan for plan in plans if not plan.startswith("PRIMARY: ")} == set()
