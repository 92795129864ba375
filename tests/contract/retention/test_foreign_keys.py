"""The foreign keys that the server reports for a user's table."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.store.foreign_keys import ForeignKey, OnDelete, TableName, keys_to


def run(engine: sa.Engine, *statements: str) -> None:
    with engine.begin() as conn:
        for statement in statements:
            conn.exec_driver_sql(statement)


@pytest.mark.sql
def test_each_key_has_its_columns_and_its_action(app_factory: Callable[..., App], engine: sa.Engine) -> None:
    # contract: N13
    run(
        engine,
        "CREATE TABLE invoice (id int, part int, code int UNIQUE, origin int, PRIMARY KEY (part, id),"
        " FOREIGN KEY (origin) REFERENCES invoice (code) ON DELETE SET NULL)",
        "CREATE TABLE line (a int, z int, FOREIGN KEY (z, a) REFERENCES invoice (part, id) ON DELETE CASCADE)",
        "CREATE TABLE payment (invoice int, refund int, FOREIGN KEY (invoice) REFERENCES invoice (code),"
        " FOREIGN KEY (refund) REFERENCES invoice (code))",
    )
    db = app_factory().databases["default"]
    assert sorted(db.run(keys_to, TableName(None, "invoice")), key=str) == [
        ForeignKey(TableName(None, "invoice"), ("origin",), ("code",), OnDelete.SET, is_to_itself=True),
        ForeignKey(TableName(None, "line"), ("z", "a"), ("part", "id"), OnDelete.CASCADE, is_to_itself=False),
        ForeignKey(TableName(None, "payment"), ("invoice",), ("code",), OnDelete.REFUSE, is_to_itself=False),
        ForeignKey(TableName(None, "payment"), ("refund",), ("code",), OnDelete.REFUSE, is_to_itself=False),
    ]
    assert db.run(keys_to, TableName(None, "line")) == db.run(keys_to, TableName(None, "missing")) == []


@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="only its partitioned tables have foreign keys")
def test_the_keys_of_partitions_count_once(app_factory: Callable[..., App], engine: sa.Engine) -> None:
    # contract: N13
    run(
        engine,
        "CREATE TABLE invoice (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE invoice_1 PARTITION OF invoice DEFAULT",
        "CREATE TABLE line (invoice int REFERENCES invoice ON DELETE CASCADE) PARTITION BY RANGE (invoice)",
        "CREATE TABLE line_1 PARTITION OF line DEFAULT",
        "CREATE TABLE note (invoice int REFERENCES invoice_1)",
    )
    db = app_factory().databases["default"]
    for name in ("invoice", "invoice_1"):
        assert [key.table.name for key in db.run(keys_to, TableName(None, name))] == ["line", "note"]
    line, note = db.run(keys_to, TableName(None, "invoice"))
    assert [key.is_from([TableName(None, "line_1")]) for key in (line, note)] == [True, False]
