"""How many connections a worker needs, and what happens if its pool is smaller (C8)."""

from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Lease, QueueTable, RowLock
from rowlock.errors import StartRefused
from rowlock.worker.connection_budget import needs_of

SERVER = "postgresql://db.example/shop"


def shop(pool: int | None = None, url: str = SERVER) -> App:
    """Slots of jobs: 3 leased, 6 transactional; of subscriptions: 7 by row lock, 8 leased, 9 by key."""
    database: dict[str, Any] = {"url": url} if pool is None else {"url": url, "pool": pool}
    app = App(settings={"database": {"default": database}})
    tables = [
        sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("until", sa.DateTime))
        for name in ("mail", "post", "film")
    ]
    app.queue("leased", workers=3)
    app.queue("charges", workers=6)

    @app.job(max_attempts=1, timeout=1, queue="charges", transactional=True)
    def charge() -> None: ...

    @app.subscribe(QueueTable(tables[0], id="id", claim=RowLock()), workers=7)
    def mail() -> None: ...

    @app.subscribe(QueueTable(tables[1], id="id", lease="until", claim=Lease()), workers=8)
    def post() -> None: ...

    @app.subscribe(QueueTable(tables[2], id="id", claim=AdvisoryLock("film")), workers=9)
    def film() -> None: ...

    return app


@pytest.mark.foundation("A row under a lock needs a connection, and one more stays free. A lease needs none")
def test_a_smaller_pool_is_refused_with_the_sum() -> None:
    # contract: C8, J6
    shop(6 + 7 + 9 + 3 + 2)._check_start()
    with pytest.raises(StartRefused) as refused:
        shop(26)._check_start()
    assert str(refused.value).startswith(
        "Database 'default': pool=26 is too small. A worker needs 22 for slots (queue 'charges': 6, "
        "subscription 'mail': 7, subscription 'film': 9) + 3 for subscriptions + 2 for the database = 27 connections"
    )
    assert [found.code for found in shop(26).check() if found.code != "not-included"] == ["pool"]


@pytest.mark.parametrize(
    ("queues", "connections"),
    [
        (["leased"], 2),
        (["leased", "charges"], 8),
        (["mail"], 10),
        (["post"], 3),
        (["post", "film"], 13),
    ],
)
def test_needed_connections_depend_on_served_queues(queues: list[str], connections: int) -> None:
    # contract: C8, M1
    assert needs_of(shop(), queues)["default"].connections == connections
    shop(connections)._check_start(queues=queues)
    with pytest.raises(StartRefused, match=f"= {connections} connections"):
        shop(connections - 1)._check_start(queues=queues)


@pytest.mark.foundation("The row lock is the default, and SQLite doesn't have it")
def test_row_locks_on_sqlite_are_refused_with_the_fix() -> None:
    # contract: C1, J6
    app = App("sqlite:///a.db")
    table = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))

    @app.subscribe(QueueTable(table, id="id", claim=RowLock()))
    def mail() -> None: ...

    with pytest.raises(StartRefused, match=r"subscription 'mail' .*: SQLite has no row locks. Use claim=Lease"):
        app._check_start()
    assert [found.code for found in app.check() if found.code != "not-included"] == ["claim"]
