"""Rowlock's statements don't fill SQLAlchemy's cache, which may be the application's."""

from contextlib import suppress
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.engine.default import CACHE_MISS

from rowlock import App, Context, Dead, RowlockError
from rowlock.testing import TestApp

pytestmark = pytest.mark.own_statement_cache


@pytest.mark.sql
def test_other_ids_add_nothing_to_the_cache(engine: sa.Engine, migrated_database: object) -> None:
    app = App("sqlite:////nowhere/at/all.db", max_attempts=2, timeout=30)

    @app.job(name="render", keep_result="1h")
    def render(ctx: Context, fail: bool = False) -> int:
        ctx.progress(1, 2)
        if fail:
            raise Dead("no")
        return 1

    def use_every_feature(case: TestApp, n: int) -> None:
        with app.batch(then=render.prepare()) as batch:
            done, dead = (render.using(batch=batch).enqueue(fail).id for fail in (False, True))
        later, cancelled = (render.using(delay="1h", key=f"{n}:{each}").enqueue().id for each in "ab")
        for _ in range(2):
            render.using(lock=f"lock:{n}").enqueue()
            render.using(key=f"debounced:{n}", debounce=1).enqueue()
        render.using(expires=1).enqueue()
        app.schedules.put(f"schedule:{n}", render, "* * * * *", overlap="skip")
        with suppress(RowlockError):
            render.result(done)
        with engine.begin() as conn:
            app.jobs.cancel(cancelled, connection=conn)
            app.jobs.run_now(later, connection=conn)
        app.jobs.replay(ids=[cancelled])
        case.advance(minutes=1)
        case.drain()
        for read in (render.result, app.jobs.get, app.jobs.explain, app.jobs.payload, app.jobs.attempts):
            read(done)
        app.batches.get(batch.id)
        app.jobs.list(batch=batch.id, timeout=5)
        app.schedules.list()
        app.schedules.delete(f"schedule:{n}")
        app.jobs.rerun(done)
        app.jobs.purge(dead)
        case.drain()
        case.advance(days=8)
        case.sweep()

    cached: list[str] = []

    def note(_conn: Any, _cursor: Any, statement: str, _parameters: Any, context: Any, _many: bool) -> None:
        if context.cache_hit is CACHE_MISS:
            cached.append(statement)

    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    try:
        with TestApp(app, engine=engine, allow_failures=True) as case:
            use_every_feature(case, 1)
            first = set(cached)
            use_every_feature(case, 2)
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", note)
    assert set(cached) - first == set()
