"""A worker deletes done rows only if that works, and costs no row that must stay (N11, Q3)."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Archive, Lease, Lifecycle, QueueTable, Retention
from rowlock.errors import StartRefused
from support.rows import count, insert

RECORD = Lifecycle("record")


class Shop:
    """An application whose tables each have one row, which refers to the rows of its parents."""

    def __init__(self, app: App, engine: sa.Engine, schema: str | None = None) -> None:
        self.app = app
        self.engine = engine
        self.metadata = sa.MetaData(schema=schema)
        self.runs: list[str] = []

    def table(self, name: str, **actions: str) -> sa.Table:
        """Create a table. `actions` has the ON DELETE action for each parent."""
        times = [sa.Column(each, sa.DateTime) for each in ("created_at", "until", "done_at")]
        keys = [sa.Column(f"{to}_id", sa.ForeignKey(f"{to}.id", ondelete=action)) for to, action in actions.items()]
        table = sa.Table(name, self.metadata, sa.Column("id", sa.Integer, primary_key=True), *times, *keys)
        table.create(self.engine)
        insert(self.engine, table, [{"id": 1} | {key.name: 1 for key in keys}])
        return table

    def subscribe(self, table: sa.Table, **roles: Any) -> None:
        @self.app.subscribe(QueueTable(table, id="id", lease="until", claim=Lease(), **roles))
        def handle() -> None:
            self.runs.append(table.name)

    def floor(self, table: sa.Table) -> None:
        self.app.retention_floor(table, at_least="1d", who="billing", why="it looks back", remedy="keep a day")

    def counts(self, *tables: sa.Table) -> list[int]:
        return [count(self.engine, table) for table in tables]

    def assert_refused(self, reason: str) -> None:
        with pytest.raises(StartRefused, match=reason) as refused:
            self.app.run_burst()
        assert "processed_at=" in str(refused.value)
        assert self.runs == []
        assert set(self.counts(*self.metadata.tables.values())) == {1}


@pytest.fixture
def shop(app_factory: Callable[..., App], engine: sa.Engine) -> Shop:
    return Shop(app_factory(), engine)


def declare_archive(shop: Shop, source: sa.Table, archive: sa.Table) -> None:
    shop.app.lifecycle(source, Lifecycle("event", retention=Retention("7d"), archive=Archive(archive)))


RULES: dict[str, Callable[[Shop, sa.Table], object]] = {
    "record": lambda shop, table: shop.app.lifecycle(table, RECORD),
    "audit": lambda shop, table: shop.app.lifecycle(table, Lifecycle("audit", retention=Retention("10y"))),
    "event": lambda shop, table: shop.app.lifecycle(table, Lifecycle("event", retention=Retention("1y"))),
    "floor": Shop.floor,
    "has an archive": lambda shop, table: declare_archive(shop, table, table.to_metadata(sa.MetaData(), name="old")),
    "is an archive": lambda shop, table: declare_archive(shop, shop.table("new"), table),
    "queue table": lambda shop, table: shop.subscribe(table, processed_at="done_at"),
}


@pytest.mark.sql
@pytest.mark.parametrize("rule", RULES)
def test_a_cascade_to_rows_that_must_stay_refuses_the_start(shop: Shop, rule: str) -> None:
    # contract: N11
    shop.subscribe(shop.table("payout"))
    RULES[rule](shop, shop.table("receipt", payout="CASCADE"))
    shop.assert_refused("cascade to rows of 'receipt'")


def test_a_chain_of_cascades_counts(shop: Shop) -> None:
    # contract: N11
    shop.subscribe(shop.table("payout"))
    shop.table("part", payout="CASCADE")
    shop.table("line", part="CASCADE", line="CASCADE")
    shop.app.lifecycle(shop.table("receipt", line="CASCADE"), RECORD)
    shop.assert_refused("cascade to rows of 'receipt'")


def test_a_cascade_to_the_queues_own_waiting_rows_counts(shop: Shop) -> None:
    # contract: N11
    shop.subscribe(shop.table("payout", payout="CASCADE"))
    shop.assert_refused("cascade to rows of 'payout'")


@pytest.mark.databases("sqlite", reason="N11: the declaration decides this")
@pytest.mark.parametrize(("rule", "reason"), [("record", "class 'record'"), ("floor", r"for 1 d \(billing\)")])
def test_a_queue_table_whose_own_rows_must_stay_needs_a_status(shop: Shop, rule: str, reason: str) -> None:
    # contract: N11
    payout = shop.table("payout")
    shop.subscribe(payout)
    RULES[rule](shop, payout)
    shop.assert_refused(reason)


@pytest.mark.sql
@pytest.mark.parametrize("action", ["NO ACTION", "RESTRICT"])
@pytest.mark.parametrize("parent", ["mail", "part"])
def test_a_key_that_can_keep_a_done_row_refuses_the_start(shop: Shop, parent: str, action: str) -> None:
    # contract: Q3
    shop.subscribe(shop.table("mail"))
    shop.table("part", mail="CASCADE")
    shop.table("attachment", **{parent: action})
    shop.assert_refused(rf"\({parent}_id\) of table 'attachment'")


def test_actions_that_lose_nothing_still_run(shop: Shop) -> None:
    # contract: N11, Q3
    payout = shop.table("payout", payout="SET NULL")
    tag = shop.table("tag", payout="CASCADE")
    trace = shop.table("trace", tag="CASCADE")
    receipt = shop.table("receipt", payout="SET NULL")
    shop.table("refund", receipt="NO ACTION")
    shop.app.lifecycle(trace, Lifecycle("transient", retention=Retention("7d")))
    shop.app.lifecycle(receipt, RECORD)
    shop.subscribe(payout)
    shop.app.run_burst()
    assert (shop.runs, shop.counts(payout, tag, trace, receipt)) == (["payout"], [0, 0, 0, 1])


def test_a_cascade_from_the_same_table_doesnt_excuse_a_key(shop: Shop) -> None:
    # contract: Q3
    shop.subscribe(shop.table("mail"))
    shop.table("part", mail="CASCADE", part="NO ACTION")  # another mail's part can refer to this one's
    shop.assert_refused(r"\(part_id\) of table 'part'")


def test_a_table_that_keeps_its_done_rows_may_have_any_key(shop: Shop) -> None:
    # contract: N11, Q3
    tables = [shop.table("payout"), shop.table("receipt", payout="CASCADE"), shop.table("note", payout="NO ACTION")]
    for table in tables:
        shop.app.lifecycle(table, RECORD)
    shop.subscribe(tables[0], processed_at="done_at")
    shop.app.run_burst()
    assert (shop.runs, shop.counts(*tables)) == (["payout"], [1, 1, 1])


@pytest.fixture
def mapped_shop(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[Shop]:
    """A shop whose tables are declared in the schema "tenant", which its engine translates."""
    app_factory()
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE SCHEMA acme")
    mapped = engine.execution_options(schema_translate_map={"tenant": "acme"})
    with closing(App(mapped)) as app:
        yield Shop(app, mapped, "tenant")


@pytest.mark.new_database
@pytest.mark.own_statement_cache  # SQLAlchemy refuses to share a statement with a map that has other keys
@pytest.mark.databases("postgresql", reason="N11: only it has schemas within a database")
def test_no_cascade_reaches_a_record_in_a_translated_schema(mapped_shop: Shop) -> None:
    # contract: N11, N13
    shop = mapped_shop
    cart, payout = shop.table("cart"), shop.table("payout")
    receipt = shop.table("receipt", cart="CASCADE", payout="CASCADE")
    with shop.engine.begin() as conn:
        conn.execute(cart.update().values(created_at="2020-01-01"))
    shop.app.lifecycle(cart, Lifecycle("transient", retention=Retention("7d")))
    shop.app.lifecycle(receipt, RECORD)
    shop.app.run_burst()
    assert shop.counts(cart, receipt) == [1, 1]
    shop.subscribe(payout)
    shop.assert_refused("cascade to rows of 'acme.receipt'")
