"""Records of one key run one at a time, whatever table they are in; others do not wait (C6)."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, JobGroup, QueueTable
from support.waiting import Signals, wait_until

pytestmark = pytest.mark.sql("postgresql")

Make = Callable[..., App]


@pytest.mark.sql
def test_a_key_is_exclusive_across_tables(app_factory: Make, jobs: JobGroup, engine: sa.Engine) -> None:
    # contract: C6
    begun, go_on = Signals(), Signals()
    metadata = sa.MetaData()

    def work(what: str, account: int) -> None:
        begun[f"{what} {account}"].set()
        go_on[f"{what} {account}"].wait()

    def subscribe(name: str) -> sa.Table:
        table = sa.Table(
            name, metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("account", sa.Integer)
        )

        @jobs.subscribe(QueueTable(table, id="id", claim=AdvisoryLock("accounts-{account}")), workers=2)
        def handle(row: dict[str, Any]) -> None:
            work(name, row["account"])

        return table

    tables = [subscribe("videos"), subscribe("pictures"), subscribe("songs")]
    metadata.create_all(engine)
    app = app_factory(jobs)
    with app.worker_thread():
        insert(engine, tables[0], 7)
        begun["videos 7"].wait()
        insert(engine, tables[2], 7, 8)
        begun["songs 8"].wait()
        insert(engine, tables[1], 7, 8, 9)
        begun["pictures 9"].wait()
        assert not any(begun[blocked].is_set for blocked in ("songs 7", "pictures 7", "pictures 8"))
        for record in ("pictures 9", "songs 8", "pictures 8"):
            go_on[record].set()
        begun["pictures 8"].wait()
        assert not any(begun[blocked].is_set for blocked in ("songs 7", "pictures 7"))
        go_on["videos 7"].set()
        wait_until(lambda: begun["songs 7"].is_set or begun["pictures 7"].is_set)
        assert begun["songs 7"].is_set != begun["pictures 7"].is_set
        for record in ("songs 7", "pictures 7"):
            go_on[record].set()
        for record in ("songs 7", "pictures 7"):
            begun[record].wait()


@pytest.mark.sql
def test_a_row_has_no_key_only_if_all_its_columns_are_null(app_factory: Make, engine: sa.Engine) -> None:
    # contract: C6
    begun, go_on = Signals(), Signals()
    columns = sa.Column("name", sa.String(9)), sa.Column("account", sa.Integer), sa.Column("region", sa.String(9))
    stock = sa.Table("stock", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns)
    stock.create(engine)
    app = app_factory()

    @app.subscribe(QueueTable(stock, id="id", claim=AdvisoryLock("stock-{account}-{region}")), workers=6)
    def count(row: dict[str, Any]) -> None:
        begun[row["name"]].set()
        go_on[row["name"]].wait()

    def add(*rows: tuple[str, int | None, str | None]) -> None:
        with engine.begin() as connection:
            for name, account, region in rows:
                count.insert(connection=connection, name=name, account=account, region=region)

    others = [("guest", None, None), ("visitor", None, None), ("west", 7, "west"), ("other", 8, None)]
    with app.worker_thread():
        add(("first", 7, None))
        begun["first"].wait()
        add(("second", 7, None), *others)
        for name, _, _ in others:
            begun[name].wait()
        has_overlapped = begun["second"].is_set
        for name in "first", "second", *(row[0] for row in others):
            go_on[name].set()
        begun["second"].wait()
    assert not has_overlapped


def insert(engine: sa.Engine, table: sa.Table, *accounts: int) -> None:
    with engine.begin() as connection:
        connection.execute(sa.insert(table), [{"account": account} for account in accounts])
