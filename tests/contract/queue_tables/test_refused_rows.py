"""The status reports a row whose death the database refuses (Q18)."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Dead
from rowlock.model.attempts.settlement import Returned
from rowlock.store import schema
from rowlock.types import Problem
from support.live import Live
from support.queue_tables import Queue, SteppedWorker
from support.waiting import wait_until_async

pytestmark = pytest.mark.sql("postgresql", "mariadb", "mysql")
REQUIRED = "a required column has no value (original_id)"


def refusals(live: Live) -> list[Problem]:
    return [each for each in live.app.status().problems if each.kind == "refused_row"]


def required_column(dialect: str) -> sa.Column[int]:
    """Return a column that a dead row lacks. Without a default, MariaDB refuses even the start's move of no rows."""
    return sa.Column("original_id", sa.Integer, nullable=False, server_default="0" if dialect == "mariadb" else None)


def idle() -> None: ...


@pytest.mark.core
async def test_a_row_that_its_dead_letter_table_refuses_needs_attention(live: Live, dialect: str, form: str) -> None:
    # contract: Q18
    mail = Queue(live, form, "attempt", "error")
    letters = mail.letters("failed_mail", required_column(dialect))

    @mail.subscribe(max_attempts=5, dead_letter=letters)
    async def send() -> Dead:
        return Dead("no such address")

    async with live.worker():
        if dialect == "mariadb":
            mail.execute("ALTER TABLE failed_mail ALTER original_id DROP DEFAULT")
        mail.add("given up")
        mail.add("used up", attempt=6)
        await wait_until_async(lambda: [each.count for each in refusals(live)] == [2])
    [problem] = refusals(live)
    assert (problem.needs_attention, problem.queue, problem.table) == (True, "mail", "mail")
    assert f"Table 'failed_mail' refuses 2 dead rows of 'mail', because {REQUIRED}" in problem.summary
    assert mail.bodies() == ["given up", "used up"]


def test_a_refusal_is_reported_until_its_row_has_moved_or_is_gone(live: Live) -> None:
    # contract: Q18
    mail = Queue(live, "lease", "attempt")
    letters = mail.letters("failed_mail", sa.UniqueConstraint("attempt"))
    options: Any = {"max_attempts": 1, "dead_letter": letters}
    mail.subscribe(**options)(idle)
    mail.add("earlier", table=letters, id=1, attempt=1)
    deleted, moved = mail.add("deleted", "moved", attempt=2)
    with SteppedWorker(mail, **options) as worker:
        assert not worker.fail_exhausted()
    [problem] = refusals(live)
    assert problem.summary.endswith("refuses 2 dead rows of 'mail', because a unique value is taken")
    mail.execute("DELETE FROM mail WHERE id = :id", id=deleted)
    [problem] = refusals(live)
    assert (problem.count, f"row {moved}" in problem.advice) == (1, True)

    live.app.queues.purge("mail")
    with SteppedWorker(mail, **options) as worker:
        assert worker.fail_exhausted()
    assert live.app.queues.replay("mail").count == 1
    assert not refusals(live)


def test_an_old_refusal_says_nothing_of_a_new_row_with_its_id(live: Live) -> None:
    # contract: Q18
    mail = Queue(live, "lease", "attempt")
    options: Any = {"max_attempts": 1, "dead_letter": mail.letters("failed_mail", sa.CheckConstraint("body <> 'bad'"))}
    mail.subscribe(**options)(idle)
    [id_] = mail.add("bad", attempt=2)
    with SteppedWorker(mail, **options) as worker:
        assert not worker.fail_exhausted()
    assert refusals(live)
    mail.execute("DELETE FROM mail")
    with live.store.engine().connect() as connection:
        connection.execute(schema.row_start.update().values(started_at=datetime.now(UTC) - timedelta(hours=3)))
    mail.add("new", id=id_)
    assert not refusals(live)


def test_a_refused_status_is_reported_for_its_subscription_only(live: Live, form: str) -> None:
    # contract: Q18
    mail = Queue(live, form, "status", "group", id_type=sa.String(9), extra=[sa.CheckConstraint("status <> 'dead'")])
    for group in ("new", "old"):
        mail.subscribe(group=group)(idle)
        mail.add("secret", id=f"{group} %", status="waiting", kind=group)
    with SteppedWorker(mail, group="new") as worker:
        worker.finish(worker.claim(), Returned(Dead("no")))
    [problem] = refusals(live)
    assert problem.summary == "Table 'mail' refuses 1 dead row of 'mail/new', because a CHECK constraint fails"


def test_a_trigger_can_fill_a_required_column_and_its_message_is_not_shown(live: Live, dialect: str) -> None:
    # contract: Q18
    mail = Queue(live, "lease", "attempt")
    letters = mail.letters("failed_mail", *([] if dialect == "sqlite" else [required_column(dialect)]))
    action = "BEGIN IF NEW.body = 'secret' THEN {refuse}; END IF; {fill}; END"
    if dialect == "postgresql":
        body = action.format(refuse="RAISE 'column secret'", fill="NEW.original_id = NEW.id; RETURN NEW")
        mail.execute(f"CREATE OR REPLACE FUNCTION fill() RETURNS trigger AS $$ {body} $$ LANGUAGE plpgsql")
        action = "EXECUTE FUNCTION fill()"
    elif dialect == "sqlite":  # its triggers can't change the new row
        action = "WHEN NEW.body = 'secret' BEGIN SELECT RAISE(ABORT, 'column secret'); END"
    else:
        refuse = "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'column secret'"
        action = action.format(refuse=refuse, fill="SET NEW.original_id = NEW.id")
    mail.execute(f"CREATE TRIGGER fills BEFORE INSERT ON failed_mail FOR EACH ROW {action}")

    @mail.subscribe(max_attempts=1, dead_letter=letters)
    def send() -> Dead:
        return Dead("no")

    mail.add("secret", "fine")
    live.app.run_burst()
    assert mail.bodies(letters) == ["fine"]
    [problem] = refusals(live)
    assert problem.summary.endswith("because a trigger raises an error")
