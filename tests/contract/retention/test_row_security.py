"""Row-level security costs no row, and makes none run twice, in retention and in queue tables (N13, Q3)."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa

from rowlock import App, Lifecycle, QueueTable, Retention
from rowlock.errors import StartRefused
from rowlock.types import ProblemKind
from support.databases import Database
from support.rows import sweep_once

pytestmark = [
    pytest.mark.new_database,
    pytest.mark.databases("postgresql", reason="N13: only it has row-level security"),
]

MONTH = Lifecycle("transient", retention=Retention("30d"))
HIDES = "USING (id::text = current_setting('shop.id', true))"


class Shop:
    """An application whose database user is a member of `group`, and owns no table."""

    def __init__(self, owner: sa.Engine, app: App, user: str) -> None:
        self.owner = owner
        self.app = app
        self.user = user
        self.group = f"{user}s"
        self.runs = 0

    def run(self, *statements: str) -> None:
        with self.owner.begin() as conn:
            for statement in statements:
                conn.exec_driver_sql(statement)

    def table(self, name: str, more: str = "") -> sa.Table:
        """Create a table with one old row."""
        self.run(
            f"CREATE TABLE {name} (id int PRIMARY KEY, created_at timestamptz, status text{more})",
            f"INSERT INTO {name} VALUES (1, '2020-01-01', 'waiting')",
            f"GRANT ALL ON {name} TO {self.user}",
        )
        return sa.Table(name, sa.MetaData(), autoload_with=self.owner)

    def secure(self, name: str, *policies: str) -> None:
        self.run(f"ALTER TABLE {name} ENABLE ROW LEVEL SECURITY")
        self.run(*(f"CREATE POLICY p{uuid4().hex} ON {name} {policy}" for policy in policies))

    def subscribe(self, table: sa.Table, status: str | None = None, **options: Any) -> None:
        @self.app.subscribe(QueueTable(table, id="id", status=status), **options)
        def send() -> None:
            self.runs += 1

    def counts(self, *names: str) -> list[int]:
        with self.owner.connect() as conn:
            return [conn.exec_driver_sql(f"SELECT count(*) FROM {name}").scalar_one() for name in names]

    def stopped(self) -> dict[str | None, str]:
        problems = self.app.status().problems
        return {each.table: each.advice for each in problems if each.kind is ProblemKind.STOPPED_RETENTION}


@pytest.fixture
def shop(migrated_database: Database, engine: sa.Engine) -> Iterator[Shop]:
    user = f"clerk_{uuid4().hex[:8]}"
    with closing(App(sa.make_url(migrated_database.url).set(username=user))) as app:
        made = Shop(engine, app, user)
        made.run(
            f"CREATE ROLE {made.group}",
            f"CREATE USER {user} IN ROLE {made.group}",
            f"GRANT USAGE ON SCHEMA public TO {user}",
            f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}",
        )
        yield made
    made.run(f"DROP OWNED BY {user}, {made.group} CASCADE", f"DROP ROLE {user}, {made.group}")


def carts_with_receipts(shop: Shop, action: str = "CASCADE") -> None:
    shop.app.lifecycle(shop.table("cart"), MONTH)
    receipt = shop.table("receipt", f", cart int DEFAULT 1 REFERENCES cart ON DELETE {action}")
    shop.app.lifecycle(receipt, Lifecycle("record"))
    shop.run("INSERT INTO cart VALUES (2, '2020-01-01')")


# --- retention --------------------------------------------------------------------------------------------------------


@pytest.mark.sql("postgresql")
@pytest.mark.parametrize(
    ("action", "policies"),
    [
        ("CASCADE", ["USING (true)", f"AS RESTRICTIVE {HIDES}"]),
        ("CASCADE", [HIDES]),
        ("CASCADE", []),
        ("CASCADE", ["TO pg_monitor USING (true)", "FOR DELETE USING (true)", "WITH CHECK (true)"]),
        ("SET NULL", [HIDES]),
    ],
    ids=["restrictive", "conditional", "none", "for others", "set null"],
)
def test_a_hidden_record_stops_its_parents_sweep(shop: Shop, action: str, policies: list[str]) -> None:
    # contract: N13, N14
    carts_with_receipts(shop, action)
    shop.secure("receipt", *policies)
    shop.app.run_burst()
    assert shop.counts("cart", "receipt WHERE cart = 1") == [2, 1]
    assert "may hide rows of 'receipt'" in shop.stopped()["cart"]
    [error] = [each.error for each in shop.app.retention.plan(dry_run=True) if each.error]
    assert "FOR SELECT USING (true)" in error


def test_the_advised_policy_lets_the_sweep_go_on(shop: Shop) -> None:
    # contract: N13, N14
    carts_with_receipts(shop)
    shop.secure("receipt", HIDES)
    assert len(sweep_once(shop.app).errors) == 1
    shop.secure("receipt", f"FOR SELECT TO {shop.user} USING (true)")
    assert sweep_once(shop.app).errors == ()
    assert (shop.counts("cart", "receipt"), shop.stopped()) == ([1, 1], {})


@pytest.mark.parametrize("action", ["SET NULL", "CASCADE"])
def test_a_hidden_row_of_the_swept_table_keeps_its_pointer(shop: Shop, action: str) -> None:
    # contract: N13
    shop.app.lifecycle(shop.table("chat", f", previous int REFERENCES chat ON DELETE {action}"), MONTH)
    shop.run("INSERT INTO chat VALUES (2, now(), NULL, 1)")
    shop.secure("chat", "USING (id = 1)")
    shop.app.run_burst()
    assert shop.counts("chat WHERE previous = 1") == [1]
    assert "may hide rows of 'chat'" in shop.stopped()["chat"]


@pytest.mark.parametrize(
    ("policies", "denied"),
    [
        ([], "SELECT or UPDATE or DELETE"),
        (["FOR SELECT USING (true)", "FOR DELETE USING (true)"], "UPDATE"),
        (["USING (true)", "AS RESTRICTIVE FOR DELETE USING (false)"], "DELETE"),
    ],
)
def test_a_table_without_a_policy_is_reported(shop: Shop, policies: list[str], denied: str) -> None:
    # contract: N14
    for name in "login", "cart":
        shop.app.lifecycle(shop.table(name), MONTH)
    shop.secure("login", *policies)
    shop.app.run_burst()
    assert shop.counts("login", "cart") == [1, 0]
    assert f"user {denied} no row" in shop.stopped()["login"]


def test_hidden_rows_stop_no_sweep_that_cannot_cost_them_their_rule(shop: Shop) -> None:
    # contract: N13
    carts_with_receipts(shop, "NO ACTION")
    shop.table("tag", ", cart int DEFAULT 2 REFERENCES cart ON DELETE CASCADE")
    for name in "receipt", "tag":
        shop.secure(name, HIDES)
    shop.app.run_burst()
    assert (shop.counts("cart", "receipt", "tag"), shop.stopped()) == ([1, 1, 0], {})


# --- queue tables -----------------------------------------------------------------------------------------------------

READS_AND_EDITS = ["FOR SELECT USING (true)", "FOR UPDATE USING (true)"]


@pytest.mark.sql("postgresql")
@pytest.mark.parametrize(
    ("policies", "reason"),
    [
        (READS_AND_EDITS, "deleting a finished row"),
        ([*READS_AND_EDITS, f"FOR DELETE {HIDES}"], "deleting a finished row"),
        (["USING (true)", f"AS RESTRICTIVE FOR DELETE {HIDES}"], "deleting a finished row"),
        ([], "user SELECT or UPDATE no row"),
    ],
    ids=["no delete", "narrower", "restrictive", "none"],
)
@pytest.mark.parametrize("deletes", ["done rows", "dead rows"])
async def test_a_queue_table_without_its_policies_refuses_the_start(
    shop: Shop, policies: list[str], reason: str, deletes: str
) -> None:
    # contract: Q3
    moves = {"status": "status", "max_attempts": 1, "dead_letter": shop.table("dead_mail")}
    shop.subscribe(shop.table("mail"), **(moves if deletes == "dead rows" else {}))
    shop.secure("mail", *policies)
    with pytest.raises(StartRefused, match=reason):
        async with shop.app.lifespan():
            pass
    assert shop.runs == 0


def test_a_dead_letter_table_needs_only_a_policy_for_insert(shop: Shop) -> None:
    # contract: Q3
    shop.subscribe(shop.table("mail"), "status", max_attempts=1, dead_letter=shop.table("dead_mail"))
    shop.secure("dead_mail", *READS_AND_EDITS)
    with pytest.raises(StartRefused, match=r"'dead_mail' lets the database user INSERT no row"):
        shop.app.run_burst()
    shop.secure("dead_mail", "FOR INSERT WITH CHECK (true)")
    shop.app.run_burst()
    assert shop.runs == 1


@pytest.mark.parametrize(
    ("policies", "status"),
    [
        (["USING (id = 1)"], None),
        (["FOR SELECT USING (id = 1)", "FOR UPDATE USING (true)", "FOR DELETE USING (id = 1)"], None),
        (["USING (true)", "AS RESTRICTIVE USING (id = 1)"], None),
        (["FOR SELECT USING (id = 1)", "FOR UPDATE USING (true)"], "status"),
    ],
)
def test_a_policy_may_give_a_worker_only_some_rows(shop: Shop, policies: list[str], status: str | None) -> None:
    # contract: Q3
    shop.subscribe(shop.table("mail"), status)
    shop.run("INSERT INTO mail VALUES (2, NULL, 'waiting')")
    shop.secure("mail", *policies)
    shop.app.run_burst()
    assert (shop.runs, shop.counts("mail WHERE status = 'waiting'")) == (1, [1])


@pytest.mark.parametrize("way", ["owner", "bypass", "member"])
def test_security_that_hides_nothing_changes_nothing(shop: Shop, way: str) -> None:
    # contract: N13, Q3
    shop.app.lifecycle(shop.table("cart"), MONTH)
    shop.subscribe(shop.table("mail"))
    shop.run(
        "CREATE TABLE receipt (id int, cart int REFERENCES cart ON DELETE CASCADE) PARTITION BY RANGE (id)",
        "CREATE TABLE receipt_0 PARTITION OF receipt DEFAULT",
        "INSERT INTO cart VALUES (2, '2020-01-01')",
        "INSERT INTO receipt VALUES (1, 1)",
        f"GRANT ALL ON receipt TO {shop.user}",
    )
    shop.app.lifecycle(sa.Table("receipt", sa.MetaData(), autoload_with=shop.owner), Lifecycle("record"))
    shop.secure("receipt_0")
    for name in "cart", "receipt", "mail":
        shop.secure(name, "USING (false)", "AS RESTRICTIVE TO pg_monitor USING (false)")
        ways = {
            "owner": f"ALTER TABLE {name} OWNER TO {shop.user}",
            "bypass": f"ALTER ROLE {shop.user} BYPASSRLS",
            "member": f"CREATE POLICY workers ON {name} TO {shop.group} USING (true)",
        }
        shop.run(ways[way])
    shop.app.run_burst()
    assert (shop.counts("cart", "receipt", "mail"), shop.stopped()) == ([1, 1, 0], {})
