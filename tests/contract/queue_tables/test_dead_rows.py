"""List, replay and purge the dead rows of queue tables (Q16)."""

import asyncio
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, Dead, Lease, Lifecycle, QueueTable, Retention
from rowlock.errors import ArgumentError, DatabaseError, InvalidState, NotFound
from rowlock.features.queue_tables.sql import dead_row_changes, dead_rows
from rowlock.store.admin.dead_rows import id_text
from rowlock.types import RowsResult
from support.dead_rows import PLACES, Mail, audited, without_a_key
from support.live import Live
from support.queue_tables import WHOLE_SECONDS, Queue, SteppedWorker, claim_of
from support.waiting import wait_until_async

pytestmark = pytest.mark.sql("postgresql", "mariadb", "mysql")
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def idle() -> None: ...


@pytest.mark.core
@pytest.mark.parametrize("place", PLACES)
async def test_dead_rows_are_listed_replayed_and_purged_beside_a_worker(live: Live, form: str, place: str) -> None:
    # contract: Q16, O6
    mail = Mail(live, form, place)
    mail.broken = {"repaired", "hopeless"}
    repaired, hopeless = mail.add("repaired", "hopeless", **mail.waiting)
    [later] = mail.add("later", run_at=datetime.now(UTC) + timedelta(days=1), **mail.waiting)
    before = mail.row(later)

    async def until_dead(*bodies: str, runs: int) -> None:
        def is_settled() -> bool:
            rows = mail.queues.dead_rows(mail.name, payloads=True).items
            return len(mail.runs) == runs and tuple(row.payload for row in rows) == bodies

        await wait_until_async(is_settled, what=lambda: str(mail.runs))

    async with live.worker():
        await until_dead("repaired", "hopeless", runs=4)
        mail.broken.remove("repaired")
        plan = mail.queues.replay(mail.name, dry_run=True)
        assert (plan, plan.ids) == (RowsResult(2), (repaired, hopeless))
        assert mail.dead() == ["repaired", "hopeless"]
        assert await asyncio.to_thread(mail.queues.replay, mail.name, by="ann") == RowsResult(2)
        await until_dead("hopeless", runs=7)
        assert sorted(mail.runs[4:]) == [("hopeless", 1), ("hopeless", 2), ("repaired", 1)]
        assert mail.queues.purge(mail.name, dry_run=True).ids == (hopeless,)
        assert await asyncio.to_thread(mail.queues.purge, mail.name, ids=[hopeless], by="bob") == RowsResult(1)
    assert mail.dead() == []
    assert mail.bodies() == (["repaired", "later"] if place == "status" else ["later"])
    assert mail.row(later) == before
    where = {"queue": mail.name, "table": mail.dead_table.name}
    assert audited(live) == [
        ("replay", 2, "ann", where | {"rows": [str(repaired), str(hopeless)]}),
        ("purge", 1, "bob", where | {"rows": [str(hopeless)]}),
    ]


@pytest.mark.rest
@pytest.mark.parametrize("place", PLACES)
async def test_two_operators_beside_a_worker_run_each_row_once(
    live: Live, form: str, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: Q16
    monkeypatch.setattr(dead_rows, "BATCH", 4)
    monkeypatch.setattr(dead_rows, "PAGE", 10)
    mail = Mail(live, form, place)
    bodies = [str(n) for n in range(45)]
    mail.add_dead(*bodies)
    async with live.worker():
        results = await asyncio.gather(*(asyncio.to_thread(mail.queues.replay, mail.name) for _ in range(2)))
        await mail.until(lambda rows: all(getattr(row, "status", None) == "done" for row in rows))
    assert Counter(mail.runs) == Counter((body, 1) for body in bodies)
    assert sum(each.count for each in results) == sum(each[1] for each in audited(live)) == len(bodies)
    assert mail.dead() == []


@pytest.mark.parametrize("place", PLACES)
def test_a_replayed_row_is_due_at_once_and_keeps_its_data(live: Live, dialect: str, place: str) -> None:
    # contract: Q16
    types = {"run_at": WHOLE_SECONDS[dialect]}
    mail = Mail(live, "lease", place, "token", "priority", types=types, attempt_from=0)
    tomorrow = datetime.now(UTC).replace(tzinfo=None) + timedelta(days=1)
    [id_] = mail.add_dead("a", attempt=2, run_at=tomorrow, locked_until=LONG_AGO, token="old", priority=3)
    assert mail.queues.replay(mail.name).count == 1
    row = mail.row(id_)
    assert (row.body, row.priority, row.attempt, row.locked_until, row.token) == ("a", 3, 0, None, None)
    assert timedelta(0) <= datetime.now(UTC) - row.run_at.replace(tzinfo=UTC) < timedelta(minutes=5)


def test_a_dead_row_with_processed_at_runs_again(live: Live) -> None:
    # contract: Q16, Q14
    mail = Mail(live, "lease", "status", "processed_at")
    mail.add_dead("marked by its handler", processed_at=LONG_AGO)
    mail.queues.replay("mail")
    live.app.run_burst()
    assert mail.runs == [("marked by its handler", 1)]


@pytest.mark.parametrize("place", PLACES)
def test_only_the_chosen_rows_that_are_still_dead_change(live: Live, place: str) -> None:
    # contract: Q16
    mail = Mail(live, "lease", place)
    first, second, _, _ = mail.add_dead("a", "b", "c", "d")
    [alive] = mail.add("alive", id=9, **mail.waiting)
    assert mail.queues.purge(mail.name, ids=[]) == RowsResult(0)
    assert mail.queues.purge(mail.name, ids=[str(second), second, alive, 5]) == RowsResult(1, not_dead=2)
    assert mail.queues.replay(mail.name, limit=1).ids == (first,)
    assert mail.queues.purge(mail.name, ids=[first]) == RowsResult(0, not_dead=1)
    assert mail.dead() == ["c", "d"]
    assert mail.bodies()[:2] == ["alive", "a"]


def test_a_change_that_is_stopped_keeps_its_chunks(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: Q16, O6
    monkeypatch.setattr(dead_rows, "BATCH", 2)
    mail = Mail(live, "lease", "table")
    mail.add_dead(*"abcde")

    def stop_at_four(count: int) -> None:
        if count == 4:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        mail.queues.replay("mail", progress=stop_at_four)
    assert (mail.bodies(), mail.dead(), [each[1] for each in audited(live)]) == (list("abcd"), ["e"], [4])


def test_the_audit_names_only_the_changed_rows(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: Q16, O6
    monkeypatch.setattr(dead_rows, "BATCH", 2)
    monkeypatch.setattr(dead_rows, "AUDITED_IDS", 3)
    mail = Mail(live, "lease", "status")
    ids = [str(each) for each in mail.add_dead(*"abcdefgh")]
    assert mail.queues.purge("mail", ids=["5", ids[0]]).skipped_ids == (5,)
    mail.queues.replay("mail", limit=3)
    mail.queues.purge("mail")
    entries = [(count, detail.get("rows")) for _, count, _, detail in audited(live)]
    assert entries == [(1, ids[:1]), (3, ids[1:4]), (4, None)]


class Guid(sa.TypeDecorator[UUID]):
    """A type that doesn't say which class its values have."""

    impl = sa.String(32)
    cache_ok = True

    def process_bind_param(self, value: UUID | None, dialect: Any) -> str | None:
        return value and value.hex

    def process_result_value(self, value: str | None, dialect: Any) -> UUID | None:
        return None if value is None else UUID(value)


IDS: dict[str, tuple[Any, list[Any]]] = {
    "uuid": (sa.Uuid, [UUID(int=n) for n in (1, 2, 3)]),
    "custom": (Guid, [UUID(int=n) for n in (1, 2, 3)]),
    "text": (sa.String(20), ["007", "a b:'%s", "ä/&<"]),
    "large": (sa.BigInteger, [-1, 1, 2**62]),
}


@pytest.mark.parametrize("kind", IDS)
def test_ids_of_any_type_work_as_text(live: Live, kind: str) -> None:
    # contract: Q16
    id_type, ids = IDS[kind]
    mail = Mail(live, "lease", "status", id_type=id_type)
    for n, id_ in enumerate(ids):
        mail.add_dead(str(n), id=id_)
    ids = [row.id for row in mail.rows()]
    first = mail.queues.dead_rows("mail", limit=2)
    rest = mail.queues.dead_rows("mail", limit=2, after=id_text(first.next))
    assert ([row.id for row in first.items + rest.items], rest.next) == (ids, None)
    assert [row.payload for row in first.items] == [None, None]
    assert mail.queues.purge("mail", ids=[id_text(ids[1])]).ids == (ids[1],)
    assert mail.queues.replay("mail", ids=[ids[2]]).ids == (ids[2],)
    assert [(row.id, row.status) for row in mail.rows()] == [(ids[0], "dead"), (ids[2], "waiting")]


@pytest.mark.parametrize("ids", [None, "7001", 7001, ["7001 OR 1"], ["abc"], [True], [None], [2**70], [7001.5], [""]])
def test_wrong_ids_change_nothing(live: Live, ids: Any) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "status")
    mail.add_dead("a")
    with pytest.raises(ArgumentError, match="id"):
        mail.queues.purge("mail", ids=ids)
    assert mail.dead() == ["a"]


def test_a_wrong_name_or_the_call_for_jobs_gets_advice(live: Live) -> None:
    # contract: Q16
    Mail(live, "lease", "status").add_dead("a")
    with pytest.raises(NotFound, match=r"no subscription .* 'mails' \(did you mean mail\?\)"):
        live.app.queues.replay("mails")
    for verb in ("replay", "purge"):
        with pytest.raises(ArgumentError, match=f"`rowlock queues {verb}` or `app.queues.{verb}`"):
            getattr(live.app.jobs, verb)(queue="mail")
    assert not live.app.jobs.replay(queue="other")


def test_jobs_in_a_queue_with_the_name_of_a_subscription_can_be_changed(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "status")
    mail.add_dead("a")
    job = live.jobs.job(name="idle", max_attempts=1, timeout=30)(idle).using(queue="mail").enqueue()
    live.app.jobs.cancel(job.id)
    assert not live.app.jobs.purge(queue="mail")
    assert live.app.jobs.replay(queue="mail", state="cancelled").count == 1
    assert mail.dead() == ["a"]


def test_a_row_without_a_payload_column_is_shown_whole(live: Live) -> None:
    # contract: Q16
    mail = Queue(live, "advisory", "status", payload=False, extra=[sa.Column("data", sa.LargeBinary)])

    @mail.subscribe()
    def send(row: dict[str, Any]) -> None: ...

    mail.add(None, status="dead", data=b"\xff")
    [row] = live.app.queues.dead_rows("mail", payloads=True).items
    assert row.payload == '{"id":7001,"status":"dead","data":"/w=="}'


# --- rows that can't come back -----------------------------------------------------------------------------------


def test_a_taken_id_or_unique_value_keeps_only_its_row_dead(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table", extra=[sa.Column("ref", sa.Integer, unique=True)])
    [taken] = mail.add_dead("same id")
    mail.add_dead("same ref", ref=1)
    mail.add_dead("free", ref=2)
    mail.add("newer", id=taken, ref=1)
    assert mail.queues.replay("mail", dry_run=True) == RowsResult(2, conflicts=1)
    assert mail.queues.replay("mail") == RowsResult(1, conflicts=2)
    assert (mail.bodies(), mail.dead()) == (["newer", "free"], ["same id", "same ref"])
    assert [each[1] for each in audited(live)] == [1]


def test_an_id_that_died_twice_is_counted_twice_and_not_doubled(live: Live) -> None:
    # contract: Q16
    mail, letters = without_a_key(live)
    mail.add("old", "new", table=letters, id=1)
    mail.add("alone", table=letters, id=2, note="only here")
    assert len(live.app.queues.dead_rows("mail", limit=1).items) == 2
    assert live.app.queues.replay("mail") == RowsResult(1, repeated=2)
    assert live.app.queues.purge("mail", dry_run=True) == live.app.queues.purge("mail") == RowsResult(2)
    assert (mail.bodies(), mail.bodies(letters)) == (["alone"], [])


@pytest.mark.parametrize("verb", ["replay", "purge"])
def test_a_table_without_an_index_is_not_scanned_for_each_small_chunk(live: Live, verb: str) -> None:
    # contract: Q16
    mail, letters = without_a_key(live)
    scans = Counter[int]()
    rows = 0

    @sa.event.listens_for(live.store.engine(), "before_cursor_execute")
    def count(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        scans[rows] += "FROM failed_mail" in statement

    for rows in (300, 1_200):
        mail.execute("DELETE FROM mail")
        mail.add(*["x"] * rows, table=letters)
        assert getattr(live.app.queues, verb)("mail") == RowsResult(rows)
    assert 0 < scans[1_200] <= scans[300]


@pytest.mark.parametrize("kind", IDS)
def test_a_table_without_an_index_can_have_ids_of_any_type(live: Live, kind: str) -> None:
    # contract: Q16
    id_type, ids = IDS[kind]
    mail, letters = without_a_key(live, id_type=id_type)
    for n, id_ in enumerate(ids):
        mail.add(str(n), table=letters, id=id_)
    assert live.app.queues.purge("mail", ids=[id_text(ids[1])]).ids == (ids[1],)
    assert live.app.queues.replay("mail") == RowsResult(2)
    assert sorted(mail.bodies()) == ["0", "2"]


def test_a_purge_takes_no_more_rows_with_an_id_than_were_chosen(live: Live) -> None:
    # contract: Q16
    mail, letters = without_a_key(live)
    purge = live.app.queues.purge
    mail.add("spam", table=letters, id=1)
    plan = purge("mail", dry_run=True)
    mail.add("invoice", table=letters, id=1)
    assert purge("mail", ids=plan.ids).count == 0
    assert purge("mail", ids=plan.ids) == RowsResult(0, repeated=2)
    assert purge("mail", ids=purge("mail", dry_run=True).ids) == RowsResult(2)
    assert mail.bodies(letters) == []


@pytest.mark.parametrize(("limit", "ids", "repeated"), [(1, (2,), 2), (2, (1, 1), 0), (3, (1, 1, 2), 0)])
def test_a_repeated_id_stays_within_the_limit(live: Live, limit: int, ids: tuple[int, ...], repeated: int) -> None:
    # contract: Q16
    mail, letters = without_a_key(live)
    for id_ in (1, 1, 2, 3):
        mail.add("a", table=letters, id=id_)
    for dry_run in (True, False):
        result = live.app.queues.purge("mail", limit=limit, dry_run=dry_run)
        assert result.ids == ids
        assert result == RowsResult(limit, repeated=repeated)
    assert len(mail.bodies(letters)) == 4 - limit


def test_a_purge_is_undone_if_it_meets_a_row_that_it_did_not_count(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: Q16
    mail, letters = without_a_key(live)
    mail.add("spam", table=letters, id=1)
    delete = dead_row_changes.delete

    def delete_after_another_death(conn: sa.Connection, *arguments: Any) -> Any:
        conn.execute(letters.insert().values(id=1, body="invoice"))
        return delete(conn, *arguments)

    monkeypatch.setattr(dead_row_changes, "delete", delete_after_another_death)
    assert not live.app.queues.purge("mail")
    assert "spam" in mail.bodies(letters)


@pytest.mark.databases("postgresql", "sqlite", reason="Q16: MySQL's triggers can't skip a row")
@pytest.mark.parametrize(("event", "table", "row"), [("INSERT", "mail", "NEW"), ("DELETE", "failed_mail", "OLD")])
def test_a_trigger_that_skips_a_row_neither_loses_nor_doubles_it(
    live: Live, dialect: str, event: str, table: str, row: str
) -> None:  # contract: Q16
    mail = Mail(live, "lease", "table")
    mail.add_dead("skipped", "fine")
    action = "BEGIN SELECT RAISE(IGNORE); END"
    if dialect == "postgresql":
        mail.execute("CREATE OR REPLACE FUNCTION skip() RETURNS trigger AS 'BEGIN RETURN NULL; END' LANGUAGE plpgsql")
        action = "EXECUTE FUNCTION skip()"
    mail.execute(f"CREATE TRIGGER skips BEFORE {event} ON {table} FOR EACH ROW WHEN ({row}.body = 'skipped') {action}")
    assert mail.queues.replay("mail") == RowsResult(1, conflicts=1)
    assert (mail.bodies(), mail.dead()) == (["fine"], ["skipped"])


@pytest.mark.databases("postgresql", "sqlite", reason="Q16: MySQL has no deferred constraints")
def test_a_constraint_that_refuses_at_the_commit_keeps_only_its_row_dead(live: Live) -> None:
    # contract: Q16
    key = sa.ForeignKey("mail.id", deferrable=True, initially="DEFERRED")
    mail = Mail(live, "lease", "table", extra=[sa.Column("parent", sa.Integer, key)])
    mail.add_dead("orphan", parent=1)
    mail.add_dead("fine")
    assert mail.queues.replay("mail") == RowsResult(1, conflicts=1)
    assert (mail.bodies(), mail.dead(), [each[1] for each in audited(live)]) == (["fine"], ["orphan"], [1])


@pytest.mark.databases("sqlite", reason="Q16: only SQLite has ON CONFLICT REPLACE")
def test_a_replay_replaces_no_row(live: Live) -> None:
    # contract: Q16
    ref = sa.Column("ref", sa.Integer, unique=True, sqlite_on_conflict_unique="REPLACE")
    mail = Mail(live, "lease", "table", extra=[ref])
    mail.add_dead("dead", ref=1)
    mail.add("newer", id=1, ref=1)
    assert mail.queues.replay("mail") == RowsResult(0, conflicts=1)
    assert mail.bodies() == ["newer"]


@pytest.mark.databases("postgresql", reason="Q16: only PostgreSQL has such columns")
def test_a_row_gets_its_id_back_if_the_table_always_generates_it(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table")
    mail.execute("ALTER TABLE mail ALTER id DROP DEFAULT, ALTER id ADD GENERATED ALWAYS AS IDENTITY")
    [id_] = mail.add_dead("a")
    assert mail.queues.replay("mail") == RowsResult(1)
    assert mail.row(id_).body == "a"


def test_a_fault_of_the_tables_is_an_error_and_no_conflict(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table")
    mail.add_dead("a")
    mail.execute("ALTER TABLE mail ADD newer INTEGER")
    with pytest.raises(DatabaseError, match=r"can't replay the dead rows of 'mail' .*newer.* and 'failed_mail'"):
        mail.queues.replay("mail")
    mail.execute("DROP TABLE failed_mail")
    for call in (mail.queues.dead_rows, mail.queues.purge):
        with pytest.raises(DatabaseError, match="can't read the dead rows of 'mail'"):
            call("mail")


# --- other subscriptions -----------------------------------------------------------------------------------------


def test_a_shared_dead_letter_needs_ids(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "group")
    mail.subscribe(group="old", max_attempts=1, dead_letter="failed")(idle)
    mine, _ = mail.add_dead("mine", "theirs")
    for change in (mail.queues.replay, mail.queues.purge):
        with pytest.raises(InvalidState, match="'mail/new' shares its dead letter with 'mail/old'"):
            change("mail/new", dry_run=True)
        assert "may have died in 'mail/old'" in change("mail/new", ids=[mine], dry_run=True).effect
    assert mail.queues.replay("mail/new", ids=[mine]).count == 1
    assert [row.kind for row in mail.rows()] == ["new", "failed"]


def test_a_dead_letter_with_a_subscription_needs_ids(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "group")
    mail.subscribe(group="failed")(idle)
    [dead] = mail.add_dead("dead")
    mail.add("never failed", kind="failed")
    for change in (mail.queues.replay, mail.queues.purge):
        with pytest.raises(
            InvalidState, match=r"also wait for 'mail/failed', and may never have failed.* by their ids"
        ):
            change("mail/new")
        assert "may never have failed" in change("mail/new", ids=[dead], dry_run=True).effect
    assert mail.queues.replay("mail/new", ids=[dead]).count == 1
    assert [row.kind for row in mail.rows()] == ["new", "failed"]


def test_groups_that_share_a_dead_letter_table_keep_their_rows_apart(live: Live) -> None:
    # contract: Q16
    mail = Queue(live, "lease", "attempt", "group")
    letters = mail.letters()
    for group in ("a", "b"):
        mail.subscribe(group=group, max_attempts=1, dead_letter=letters)(idle)
        mail.add(group, table=letters, kind=group)
    assert live.app.queues.replay("mail/a") == RowsResult(1)
    assert not live.app.queues.purge("mail/a")
    assert ([row.kind for row in mail.rows()], mail.bodies(letters)) == (["a"], ["b"])


@pytest.mark.core
@pytest.mark.parametrize("place", ["table", "group"])
def test_a_row_that_a_consumer_of_dead_letters_runs_is_left_alone(live: Live, form: str, place: str) -> None:
    # contract: Q16
    hides_claims = form == "advisory" and not live.store.holds_by_session
    mail = Mail(live, form, place, *(["status"] if hides_claims else []))
    ids = mail.add_dead("running", "free")
    options: Any = {"group": "failed"} if place == "group" else {}
    if place == "table":
        roles: Any = {role: column.name for role, column in mail.described._definition.roles.items()}
        mail.described = QueueTable(mail.dead_table, claim=claim_of(form, None, "failed-{id}"), **roles)
    mail.subscribe(**options)(idle)
    with SteppedWorker(mail, **options) as consumer:
        records = consumer.claim(1)
        assert mail.queues.replay(mail.name, ids=ids) == RowsResult(1, held=1)
        assert mail.queues.purge(mail.name, ids=ids) == RowsResult(0, held=1, not_dead=1)
        consumer.finish(records)
    assert mail.dead() == []
    assert not mail.queues.replay(mail.name, ids=ids)
    assert [row.body for row in mail.rows() if getattr(row, "status", None) != "done"] == ["free"]


def test_a_dead_letter_that_its_consumer_has_processed_is_not_dead(live: Live) -> None:
    # contract: Q16
    mail = Queue(live, "lease", "attempt")
    letters = mail.letters("failed_mail", sa.Column("handled_at", sa.DateTime))
    mail.subscribe(max_attempts=1, dead_letter=letters)(idle)
    live.jobs.subscribe(QueueTable(letters, id="id", processed_at="handled_at", lease="locked_until", claim=Lease()))(
        idle
    )
    ids = mail.add("handled", table=letters, handled_at=LONG_AGO) + mail.add("open", table=letters)
    assert [each.dead for each in live.app.queues.list() if each.name == "mail"] == [1]
    assert live.app.queues.replay("mail", ids=ids) == RowsResult(1, not_dead=1)
    assert (mail.bodies(), mail.bodies(letters)) == (["open"], ["handled"])


@pytest.mark.databases("sqlite", reason="C6: only there are advisory locks in a process's memory")
def test_a_consumer_whose_claims_are_invisible_is_refused(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table")
    live.jobs.subscribe(QueueTable(mail.dead_table, id="id", claim=AdvisoryLock("{id}")))(idle)
    with pytest.raises(InvalidState, match="only its worker knows which ones it is running"):
        mail.queues.replay("mail")


async def test_a_replayed_row_goes_ahead_in_its_fifo_group(live: Live) -> None:
    # contract: Q16, Q9
    mail = Mail(live, "lease", "status", "group", fifo=True)
    mail.add_dead("first")
    mail.add("second", **mail.waiting)
    assert "ahead of the newer rows of its group" in mail.queues.replay("mail").effect
    async with live.worker():
        await wait_until_async(lambda: len(mail.runs) == 2)
    assert mail.runs == [("first", 1), ("second", 1)]


async def test_a_row_that_its_handler_gave_up_comes_back(live: Live, form: str) -> None:
    # contract: Q16, Q5
    mail = Queue(live, form, "status")
    outcomes = [None, Dead("not yet")]

    @mail.subscribe()
    async def send() -> Dead | None:
        return outcomes.pop()

    mail.add("a", status="waiting")
    async with live.worker():
        await mail.until(lambda rows: rows[0].status == "dead")
        assert live.app.queues.replay("mail") == RowsResult(1)
        await mail.until(lambda rows: rows[0].status == "done")


# --- foreign keys and retention ----------------------------------------------------------------------------------


def test_a_purge_follows_the_foreign_keys_as_a_sweep_does(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "status")
    restricted, recorded, cascaded, unlinked = mail.add_dead("restricted", "recorded", "cascaded", "unlinked")
    mail.child("invoice", None, restricted)
    receipts = mail.child("receipt", "CASCADE", recorded)
    attachments = mail.child("attachment", "CASCADE", cascaded, recorded)
    notes = mail.child("note", "SET NULL", unlinked)
    live.app.lifecycle(receipts, Lifecycle("record"))
    plan = mail.queues.purge("mail", dry_run=True)
    assert plan == mail.queues.purge("mail") == RowsResult(2, referenced={"invoice": 1, "receipt": 1})
    assert all(f"'{name}'" in plan.effect for name in ("mail", "attachment", "note"))
    assert "receipt" not in plan.effect
    assert mail.dead() == ["restricted", "recorded"]
    children = [[row.mail_id for row in mail.rows(table)] for table in (receipts, attachments, notes)]
    assert children == [[recorded], [recorded], [None]]
    assert mail.queues.replay("mail") == RowsResult(2)


def test_a_purge_takes_no_other_row_of_the_queue_with_it(live: Live) -> None:
    # contract: Q16
    parent = sa.Column("parent", sa.Integer, sa.ForeignKey("mail.id", ondelete="CASCADE"))
    mail = Mail(live, "lease", "status", extra=[parent])
    first, _ = mail.add_dead("has a reply", "alone")
    mail.add("reply", parent=first, **mail.waiting)
    assert mail.queues.purge("mail") == RowsResult(1, referenced={"mail": 1})
    assert mail.bodies() == ["has a reply", "reply"]


def test_a_replay_runs_no_cascade_of_the_dead_letter_table(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table")
    noted, _ = mail.add_dead("noted", "alone")
    notes = mail.child("note", "CASCADE", noted)
    assert mail.queues.replay("mail") == RowsResult(1, referenced={"note": 1})
    assert (mail.bodies(), mail.dead(), len(mail.rows(notes))) == (["alone"], ["noted"], 1)


RULES: dict[str, Callable[[Any, sa.Table], object]] = {
    "has the class 'record'": lambda app, table: app.lifecycle(table, Lifecycle("record")),
    "must keep its rows": lambda app, table: app.retention_floor(table, "9d", who="tax", why="law", remedy="Wait."),
}


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("place", ["status", "table"])
def test_a_table_that_must_keep_its_rows_is_not_purged(live: Live, place: str, rule: str) -> None:
    # contract: Q16
    mail = Mail(live, "lease", place)
    mail.add_dead("a")
    RULES[rule](live.app, mail.dead_table)
    with pytest.raises(InvalidState, match=f"{rule}.* can't be purged"):
        mail.queues.purge("mail")
    assert mail.queues.replay("mail") == RowsResult(1)


def test_a_table_with_a_retention_can_be_purged(live: Live) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "status", extra=[sa.Column("created_at", sa.DateTime)])
    mail.add_dead("a")
    live.app.lifecycle(mail.table, Lifecycle("transient", retention=Retention("7d")))
    assert mail.queues.purge("mail") == RowsResult(1)
