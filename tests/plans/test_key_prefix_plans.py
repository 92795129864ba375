"""A revoke finds the jobs of a Celery task's id without reading the others."""

import sqlalchemy as sa

from rowlock.store.admin.records import unfinished_under_key
from support.plans import measure


def test_the_jobs_of_a_task_are_found_by_an_index(app_factory, engine: sa.Engine) -> None:
    # contract: Y4
    app = app_factory()
    jobs = [app.declare(name, max_attempts=1, timeout=5) for name in ("a", "b")]
    keys = [f"{number}:1" for number in range(3_000)] + ["77:2", "77:other:1", "77", "77;"]
    app.enqueue_many([jobs[at % 2].using(key=key).prepare() for at, key in enumerate(keys)])
    with engine.connect() as conn:
        # MySQL counts the rows that it reads from its data dictionary when it first opens a table, 63 for the steps.
        unfinished_under_key(conn, app.databases["default"], "78")
        read = measure(conn, lambda: unfinished_under_key(conn, app.databases["default"], "77"))
    assert sorted((each.job, each.key) for each in read.answer) == [("a", "77:2"), ("b", "77:1")]
    assert read.rows < 50
    ids = [str(number) for number in range(1_000, 1_150)]
    with engine.connect() as conn:
        read = measure(conn, lambda: unfinished_under_key(conn, app.databases["default"], *ids[:10]))
        many = unfinished_under_key(conn, app.databases["default"], *ids)
    assert (len(read.answer), read.rows < 100) == (10, True), read.plans
    assert sorted(each.key for each in many) == [f"{id}:1" for id in ids]
