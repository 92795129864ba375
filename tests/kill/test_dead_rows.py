"""A killed replay of dead rows loses no row and doubles none (Q16), and a crash is a cause of death (Q17)."""

from collections import Counter
from typing import Any

import pytest
import sqlalchemy as sa

from support.dead_rows import PLACES
from support.kill import only_in_workers
from support.kill_tables import FAST, Rows
from support.story import complaints
from support.waiting import wait_until

ROWS = 60
CHUNK = 5
WRITES_PER_CHUNK = 4
"""The most that a chunk has: it copies the rows, deletes them, forgets their starts, and adds them to the audit."""

PROGRAM = """
import sqlalchemy as sa

metadata = sa.MetaData()
for name in ("mail", "failed_mail"):
    sa.Table(
        name,
        metadata,
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("attempt", sa.Integer),
        sa.Column("lease", sa.DateTime(timezone=True)),
        *(sa.Column(each, sa.String(20)) for each in ("status", "kind", "error")),
    )
claim = {
    "row lock": {"claim": RowLock()},
    "lease": {"claim": Lease(600), "lease": "lease"},
    "advisory": {"claim": AdvisoryLock("mail-{id}")},
}[FORM]
roles, options = {
    "table": ({}, {"dead_letter": metadata.tables["failed_mail"]}),
    "status": ({"status": "status"}, {}),
    "group": ({"group": "kind"}, {"group": "new", "dead_letter": "failed"}),
}[PLACE]
mails = QueueTable(metadata.tables["mail"], id="id", attempt="attempt", error="error", **claim, **roles)

@jobs.subscribe(mails, max_attempts=3, **options)
async def send(ctx: Context) -> None:
    note("sent", ctx)
    if ctx.id == 0:
        os.kill(os.getpid(), 9)
"""

KILL_AFTER_THE_FIRST_CHUNK = f"""
from rowlock.features.queue_tables.sql import dead_rows

dead_rows.BATCH = {CHUNK}
writes = []

@sa.event.listens_for(sa.Engine, "after_cursor_execute")
def kill(_connection, _cursor, statement, *_):
    if (writes or "INTO rowlock_audit" in statement) and statement.startswith(("INSERT", "UPDATE", "DELETE")):
        writes.append(statement)
        if str(len(writes) - 1) == os.environ.get("KILL_AT_WRITE"):
            os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("place", PLACES)
def test_a_killed_replay_runs_each_row_once(
    kill_kit: Any, engine: sa.Engine, form: str, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: Q16, O6
    source = f"FORM, PLACE = {form!r}, {place!r}\n{PROGRAM}{only_in_workers(KILL_AFTER_THE_FIRST_CHUNK)}"
    kit = kill_kit(source, job=FAST)
    rows, app = Rows(kit, engine), kit.module.app
    name = kit.module.send.name
    ids = range(1, ROWS + 1)
    dead_rows = ({"id": each, "attempt": 1, "status": "dead", "kind": "failed"} for each in ids)
    rows.add("failed_mail" if place == "table" else "mail", *dead_rows)
    worker = kit.start().ready()

    def replay_and_count(exit_code: int) -> int:
        """Run the command, and check that each row has either run once or is still dead, as the audit says."""
        command = kit.fork("queues", "replay", name, f"{kit.name}:app", "--yes")
        assert command.wait() == exit_code, kit.story()
        replayed = sum(each.count for each in app.audit.list().items)
        wait_until(lambda: not any(each.pending.count or each.running for each in app.queues.list()), what=kit.story)
        dead = [row.id for row in app.queues.dead_rows(name, limit=ROWS).items]
        assert Counter([*(each.record for each in kit.effects("sent")), *dead]) == Counter(ids)
        assert len(dead) == ROWS - replayed
        return replayed

    for write in range(1, WRITES_PER_CHUNK + 1):
        monkeypatch.setenv("KILL_AT_WRITE", str(write))
        assert write * CHUNK <= replay_and_count(-9) < ROWS
    monkeypatch.delenv("KILL_AT_WRITE")
    assert replay_and_count(0) == ROWS
    assert {each.attempt for each in kit.effects("sent")} == {1}
    assert not complaints([worker])


@pytest.mark.parametrize("place", PLACES)
def test_a_row_that_crashes_its_workers_gets_that_as_its_cause(
    kill_kit: Any, engine: sa.Engine, form: str, place: str
) -> None:  # contract: Q17
    kit = kill_kit(f"FORM, PLACE = {form!r}, {place!r}\n{PROGRAM.replace('attempts=3', 'attempts=1')}", job=FAST)
    rows, queues, name = Rows(kit, engine), kit.module.app.queues, kit.module.send.name
    rows.add("mail", {"id": 0, "attempt": 1, "status": "waiting", "kind": "new", "error": "older"})
    assert kit.start().wait() == -9, kit.story()
    rows.end_leases("mail")
    kit.start()
    wait_until(lambda: queues.dead_rows(name), what=kit.story)
    assert [row.error for row in queues.dead_rows(name).items] == ["attempts_exhausted"]
