"""A rollback doesn't undo what a worker remembers. So the same worker must finish its work after a failed write."""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead, Every
from rowlock.store import schema
from rowlock.worker.monitoring import outage
from support.all_or_nothing import CHANGES
from support.databases import Database
from support.failures import database_error
from support.jobtable import failing
from support.live import Live
from support.queue_tables import FORMS, Queue, skip_missing
from support.waiting import wait_until_async

pytestmark = pytest.mark.rest


@pytest.fixture
def live(app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch) -> Live:
    monkeypatch.setattr(outage, "LONGEST_PAUSE_S", 0.01)
    return Live(app_factory, database)


def each_write_failing_once() -> AbstractContextManager[list[str]]:
    seen = set()

    def is_new_write(statement: str) -> bool:
        shape = re.sub(r"\w*\d\w*", "", statement)  # without ids and tokens
        if shape in seen or not CHANGES.search(statement):
            return False
        seen.add(shape)
        return True

    return failing(sa.Engine, is_new_write, lambda: database_error("disk full"), times=1_000)


async def test_each_feature_finishes_its_jobs(live: Live) -> None:  # contract: K2
    app = live.app
    app.limit("bank", rate=5, every="1h")
    ran = []

    def declare(name: str, **options: Any) -> Any:
        @app.job(name=name, max_attempts=1, timeout=60, **options)
        def note() -> None:
            ran.append(name)

        return note

    child = declare("child")

    @app.job(max_attempts=20, timeout=60, keep_result="1h")
    def parent(ctx: Context) -> int:
        ctx.child("child", child.prepare())
        return 7

    declare("limited", limit="bank").enqueue()
    declare("ordered", lock="ann", ordered=True).enqueue_many([None, None])
    declare("debounced").using(key="ann", debounce=0.01).enqueue()
    with app.batch(then=declare("callback")) as batch:
        declare("member").using(batch=batch).enqueue()
    past = datetime.now(UTC) - timedelta(minutes=1)
    live.change(declare("expired").using(expires="1h").enqueue(), expires_at=past)
    app.schedules.put("often", declare("scheduled"), Every(1))
    id = parent.enqueue().id

    def states() -> list[str]:
        return sorted(row.state for row in live.rows() if row.job != "scheduled")

    with each_write_failing_once() as failed:
        async with live.worker():
            await wait_until_async(lambda: states() == ["cancelled", *["succeeded"] * 8], what=lambda: str(states()))
            await wait_until_async(lambda: "scheduled" in ran)
    others = sorted(name for name in ran if name != "scheduled")
    assert others == ["callback", "child", "debounced", "limited", "member", "ordered", "ordered"]
    assert parent.result(id) == 7
    for table in (schema.rate, schema.debounce, schema.batch, schema.schedule, schema.step, schema.result):
        assert any(table.name in statement for statement in failed), table.name


async def test_progress_is_written_again(live: Live) -> None:  # contract: K2
    @live.app.job(max_attempts=1, timeout=60)
    async def export(ctx: Context) -> None:
        with each_write_failing_once() as failed:
            ctx.progress(1, 2)
            await live.until(ctx.id, lambda job: job.progress)
        assert any("rowlock_progress" in statement for statement in failed)

    async with live.check_leases_often().worker():
        assert (await live.ended(export.enqueue())).state == "succeeded"


@pytest.mark.sql("postgresql")
@pytest.mark.parametrize("form", FORMS)
async def test_each_row_of_a_queue_table_ends_in_its_place(live: Live, form: str, dialect: str) -> None:  # contract: K2
    mail = Queue(live, skip_missing(form, dialect), "attempt")
    letters = mail.letters()
    handled = set()

    @mail.subscribe(max_attempts=20, dead_letter="failed_mail")
    def send(body: str) -> Dead | None:
        handled.add(body)
        return Dead() if body == "bad" else None

    async with live.worker():
        with each_write_failing_once() as failed:
            mail.execute("insert into mail (id, body) values (1, 'good'), (2, 'bad')")  # lower case doesn't fail
            await mail.until_empty()
    assert handled == {"good", "bad"}
    assert mail.bodies(letters) == ["bad"]
    assert any("failed_mail" in statement for statement in failed)
