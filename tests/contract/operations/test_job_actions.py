"""Run now, restore, rerun and prioritize, and the rules that all changes share."""

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.errors import ArgumentError, InvalidState, KeyTaken
from rowlock.store import schema
from rowlock.store.admin import bulk
from rowlock.testing import TestApp
from rowlock.types import BulkResult
from support.cli import commands
from support.jobtable import with_end

jobs = JobGroup()
calls: list[str] = []
STATES = {
    "run_now": "pending",
    "cancel": "pending",
    "prioritize": "pending",
    "rerun": "succeeded",
    "replay": "dead",
    "purge": "dead",
}


@jobs.job(name="send", max_attempts=3, timeout=5, dedupe_for="1h")
def send(text: str) -> None:
    calls.append(text)


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    calls.clear()
    return app_factory(jobs)


def update(app: App, ids: list[int] | None = None, **values: Any) -> None:
    statement = (
        schema.job.update().where(sa.true() if ids is None else schema.job.c.id.in_(ids)).values(with_end(values))
    )
    app.databases["default"].run(lambda conn, _db: conn.execute(statement).rowcount)


@pytest.mark.sql
def test_run_now_skips_the_wait_and_keeps_the_attempts(app: App) -> None:  # contract: O7, O6
    with TestApp(app) as case:
        due, later = send.enqueue("due").id, send.using(delay="1h").enqueue("later").id
        update(app, [later], attempt=1)
        before = app.jobs.get(due)
        case.advance(minutes=1)
        with pytest.raises(InvalidState, match="already due"):
            app.jobs.run_now(due)
        assert app.jobs.run_now(later, dry_run=True).ids == (later,)
        assert app.jobs.run_now(job="send", by="ann").ids == (later,)
        assert app.jobs.get(due) == before
        case.drain()
        assert (app.jobs.get(later).state, app.jobs.get(later).attempt) == ("succeeded", 2)
        assert [(each.action, each.count, each.by) for each in app.audit.list().items] == [("run_now", 1, "ann")]


async def test_the_replay_of_a_cancelled_job_respects_keys_and_future_times(app: App) -> None:  # contract: O7
    first = (await send.using(key="k", delay="1d").aenqueue("first")).id
    before = await app.jobs.aget(first)
    await app.jobs.acancel(first)
    second = (await send.using(key="k").aenqueue("second")).id
    with pytest.raises(KeyTaken) as raised:
        await app.jobs.areplay(first)
    assert raised.value.holder == second
    await app.jobs.acancel(second)
    assert await app.jobs.areplay(state="cancelled") == BulkResult(1, 1)
    assert await app.jobs.aget(first) == before


@pytest.mark.sql
def test_a_replay_selects_cancelled_jobs_only_by_id_or_state(app: App, engine: sa.Engine) -> None:  # contract: O7
    dead, *cancelled = (each.id for each in send.enqueue_many(list("abcd")))
    update(app, [dead], state="dead", error_category="failed")
    app.jobs.cancel(ids=cancelled)
    assert app.jobs.replay(job="send", ids=[dead, *cancelled], dry_run=True).ids == (dead,)
    assert app.jobs.replay(job="send", dry_run=True).ids == (dead,)
    assert app.jobs.replay(runnable=True).ids == ()
    with engine.connect() as conn:
        assert app.jobs.replay(cancelled[0], connection=conn).count == 1
        conn.rollback()
    assert app.jobs.replay(ids=[dead, cancelled[0]]).count == 2
    assert list(app.jobs.replay(job="send", state="cancelled").ids) == cancelled[1:]
    assert [app.jobs.get(id).category for id in (dead, *cancelled)] == ["failed", None, None, None]


def test_a_batch_calls_back_once_after_replay_and_rerun(app: App) -> None:  # contract: O7
    with TestApp(app) as case:
        with app.batch(then=send.prepare("callback")) as batch:
            done, cancelled = (send.using(batch=batch).enqueue(text).id for text in ("done", "cancelled"))
        app.jobs.cancel(cancelled)
        case.drain()
        ended = app.batches.get(batch.id)
        app.jobs.replay(cancelled)
        [copy] = app.jobs.rerun(done).new_ids
        case.drain()
        assert sorted(calls) == ["callback", "cancelled", "done", "done"]
        assert app.jobs.get(copy).batch_id is None
        assert app.batches.get(batch.id) == ended


def test_rerun_copies_the_job_and_respects_its_key(app: App, engine: sa.Engine) -> None:  # contract: O7
    configured = send.using(key="ключ", queue="mail", priority=3, lock="🔒", headers={"tenant": "a"}, timeout=2)
    id = configured.enqueue("🧾").id
    update(app, state="succeeded", attempt=2)
    original = app.jobs.get(id)
    with engine.begin() as conn:
        [new] = app.jobs.rerun(id, connection=conn).new_ids
    copy = app.jobs.get(new)
    for name in ("job", "fingerprint", "key", "queue", "priority", "lock_name", "headers", "timeout"):
        assert getattr(copy, name) == getattr(original, name)
    assert (copy.state, copy.attempt, app.jobs.payload(new)) == ("pending", 0, app.jobs.payload(id))
    with pytest.raises(KeyTaken):
        app.jobs.rerun(id)
    assert app.jobs.get(id) == original


def test_rerun_never_copies_its_own_copies(app: App, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: O7
    monkeypatch.setattr(bulk, "PAGE", 2)
    send.enqueue_many(["a", "b", "c"])
    update(app, state="succeeded")
    assert app.jobs.rerun(job="send", limit=20, progress=lambda _: update(app, state="succeeded")).count == 3


@pytest.mark.sql
@pytest.mark.parametrize(("moved", "to"), [("urgent", 0), ("flood", 200)])
def test_urgent_jobs_move_past_a_backlog(app: App, moved: str, to: int) -> None:  # contract: O7, O6
    app.queue("default", workers=1)
    for kind, number in ("flood", 30), ("urgent", 3):
        send.using(headers={"kind": kind}).enqueue_many([kind] * number)
    assert app.jobs.prioritize(header=f"kind={moved}", to=to, by="ann").count == (30 if to else 3)
    app.run_burst()
    assert calls == ["urgent"] * 3 + ["flood"] * 30
    [entry] = app.audit.list().items
    assert (entry.action, entry.detail["to"], entry.count, entry.by) == ("prioritize", to, 30 if to else 3, "ann")


async def test_prioritize_changes_only_the_priority_and_can_be_repeated(app: App) -> None:  # contract: O7
    ids = [(await send.using(delay=delay, priority=9).aenqueue("a")).id for delay in (None, "1h", None)]
    await send.aenqueue("bystander")
    before = (await app.jobs.alist()).items
    assert (await app.jobs.aprioritize(priority=9, to=0, dry_run=True)).ids == tuple(ids)
    assert (await app.jobs.alist()).items == before
    steps = [(await app.jobs.aprioritize(ids=ids, to=0, limit=2)).ids for _ in range(3)]
    assert steps == [tuple(ids[:2]), (ids[2],), ()]
    assert (await app.jobs.aprioritize(ids[0], to=0)).count == 1  # a repeated call by id is no error
    assert (await app.jobs.alist()).items == [replace(job, priority=0) if job.id in ids else job for job in before]


def test_prioritize_keeps_a_wait_and_skips_what_it_cannot_change(app: App, engine: sa.Engine) -> None:  # contract: O7
    @app.job(name="parent", max_attempts=1, timeout=5)
    def parent(ctx: Context) -> None:
        ctx.child("child", send.using(delay="1h").prepare("child"))

    with TestApp(app, engine=engine) as t:
        done, waiting = send.enqueue("done").id, parent.enqueue().id
        t.drain()
        debounced = send.using(key="k", debounce="1d").enqueue("debounced").id
        for id, why in (done, "succeeded"), (debounced, "debounced"):
            with pytest.raises(InvalidState, match=why):
                app.jobs.prioritize(id, to=1)
        assert app.jobs.prioritize(ids=[done, waiting, debounced], to=1).ids == (waiting,)
        assert (app.jobs.get(waiting).priority, app.jobs.get(waiting).run_at) == (1, None)
        t.advance(hours=1)
        t.drain()
        assert app.jobs.get(waiting).state == "succeeded"


@pytest.mark.databases("sqlite", reason="O7: these are refused before they reach the database")
def test_prioritize_refuses_bad_input(app: App) -> None:  # contract: O7, Z1
    id = send.enqueue("a").id
    for wrong in [*({"to": to} for to in (-1, 32_768, None, "0", True)), {"force": True}, {"job": None}, {"id": id}]:
        with pytest.raises(ArgumentError):
            app.jobs.prioritize(**{"to": 0, "job": "send", **wrong})
    with pytest.raises(ArgumentError, match="state='pending'"):
        app.jobs.prioritize(to=0)
    with pytest.raises(TypeError, match="'to'"):
        app.jobs.run_now(job="send", to=0)
    assert app.jobs.get(id).priority == 100


@pytest.mark.parametrize("action", ["run_now", "rerun"])
def test_an_action_joins_the_callers_transaction(app: App, engine: sa.Engine, action: str) -> None:  # contract: O7
    id = send.using(key="k", delay="1h").enqueue("a").id
    update(app, state=STATES[action])
    before = app.jobs.list().items
    with engine.connect() as conn:
        assert getattr(app.jobs, action)(id, connection=conn).count == 1
        conn.rollback()
    assert (app.jobs.list().items, app.audit.list().items) == (before, [])
    update(app, state="dead")
    with pytest.raises(InvalidState, match=f"dead, not {STATES[action]}"):
        getattr(app.jobs, action)(id)
    with pytest.raises(ArgumentError, match=f"state='{STATES[action]}'"):
        getattr(app.jobs, action)()


@pytest.mark.sql
@pytest.mark.parametrize("action", STATES)
def test_a_job_that_stops_matching_during_a_change_is_skipped(
    app: App, action: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O7, D2
    monkeypatch.setattr(bulk, "BATCH", 1)
    ids = [send.using(delay="1h").enqueue(text).id for text in "abcd"]
    update(app, state=STATES[action], error_class="Timeout")
    lease = app.jobs.get(ids[0]).created_at + timedelta(hours=1)
    reported: list[int] = []

    def interfere(count: int) -> None:
        reported.append(count)
        update(app, [ids[1]], error_class="Other")
        update(app, [ids[2]], state="running" if action == "cancel" else "blocked", lease_expires_at=lease)

    own = {"to": 0} if action == "prioritize" else {}
    done = getattr(app.jobs, action)(state=STATES[action], error_class="Timeout", progress=interfere, **own)
    assert (done.ids, reported) == ((ids[0], ids[3]), [1, 1, 1, 2])


@pytest.mark.rest
@pytest.mark.parametrize("action", ["run_now", "rerun"])
def test_the_command_changes_one_job_or_all_that_match(
    app: App, action: str, database_url: str, tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O7
    (tmp_path / "mailer.py").write_text(f"from rowlock import App\napp = App({database_url!r})")
    monkeypatch.chdir(tmp_path)
    delay = "1h" if action == "run_now" else None
    ids = [send.using(queue=queue, delay=delay).enqueue("hi").id for queue in "abbc"]
    update(app, state=STATES[action])
    command, matching = ("jobs", action.replace("_", "-")), ("mailer:app", "--queue", "b")
    with commands(capsys, tmp_path) as cli:
        assert "No job has the id" in cli(*command, str(ids[-1] + 99), "mailer:app").sentence
        assert "Add --yes" in cli(*command, *matching).sentence
        assert cli(*command, *matching, "--dry-run").out.startswith("2 jobs would be")
        assert cli(*command, str(ids[0]), "mailer:app").out.startswith("1 job ")
        assert cli(*command, *matching, "--yes", "--json").json["count"] == 2
    assert sorted(each.queue for each in app.jobs.list(state="due").items) == ["a", "b", "b"]
    assert [each.count for each in app.audit.list(action=action).items] == [2, 1]


@pytest.mark.databases("sqlite", reason="O11: this doesn't depend on the database")
def test_an_empty_result_is_false(app: App) -> None:
    # contract: O11
    with TestApp(app) as t:
        assert not app.jobs.list(key="k")
        assert not app.audit.list()
        assert not app.queues.list()[0].pending
        for change in STATES:
            assert not getattr(app.jobs, change)(key="k", **({"to": 1} if change == "prioritize" else {}))

        assert send.using(key="k").enqueue("first")
        assert send.using(key="k").enqueue("a duplicate")
        assert app.queues.list()[0].pending
        assert app.jobs.cancel(key="k", dry_run=True)
        assert app.jobs.cancel(key="k")
        assert not app.jobs.cancel(key="k")
        assert app.jobs.list(key="k")
        assert app.audit.list()

        assert not t.sweep()
        t.advance(days=8)
        assert t.sweep()
