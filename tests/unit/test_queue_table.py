"""Describing a queue table of one's own: roles, forms, and what is refused (Q1)."""

import inspect
from datetime import datetime
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import Column, Index, Integer, MetaData, Table, UniqueConstraint
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship
from sqlalchemy.types import TypeDecorator

from rowlock import AdvisoryLock, Lease, QueueTable, RowLock
from rowlock.errors import DeclarationError


class Base(DeclarativeBase):
    pass


class Mail(Base):
    __tablename__ = "mail"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]
    text: Mapped[str] = mapped_column("body")
    tries: Mapped[int]
    rank: Mapped[int]
    not_before: Mapped[datetime | None]
    done_at: Mapped[datetime | None]
    state: Mapped[str]
    locked_until: Mapped[datetime | None]
    locked_by: Mapped[str | None]
    extra: Mapped[str | None]
    last_error: Mapped[str | None]
    account: Mapped[int | None]


class Other(Base):
    __tablename__ = "other"
    id: Mapped[int] = mapped_column(primary_key=True)


def table(*columns: Column[Any] | sa.SchemaItem, name: str = "work", **options: Any) -> Table:
    return Table(name, MetaData(), *columns, **options)


# --- describing ----------------------------------------------------------------------------------------------


def test_every_role_can_be_given_in_each_way() -> None:
    # contract: Q1
    c = Mail.__table__.c
    names = {
        "id": "id",
        "group": "kind",
        "priority": "rank",
        "run_at": "not_before",
        "attempt": "tries",
        "processed_at": "done_at",
        "status": "state",
        "error": "last_error",
        "lease": "locked_until",
        "token": "locked_by",
        "headers": "extra",
        "payload": "body",
        "partition": "account",
    }
    others = {"table", "status_words", "claim", "attempt_from"}
    assert names.keys() == inspect.signature(QueueTable).parameters.keys() - others
    attributes: dict[str, Any] = {
        role: getattr(Mail, "text" if name == "body" else name) for role, name in names.items()
    }
    columns: dict[str, Any] = {role: c[name] for role, name in names.items()}
    by_name: dict[str, Any] = names
    described = [
        QueueTable(Mail, **ways, claim=Lease(60)) for ways in (by_name, {**attributes, "payload": Mail.text}, columns)
    ]
    described.append(QueueTable(Mail, **{**by_name, "payload": "text"}, claim=Lease(60)))
    for each in described:
        assert {role: column.name for role, column in each._definition.roles.items()} == names
        assert all(column is c[column.key] for column in each._definition.roles.values())


def test_a_queue_table_has_a_readable_repr() -> None:
    # contract: Q1 C1
    mail = QueueTable(Mail, id="id")
    assert (mail.table, mail.model, mail.name, mail.attempt_from) == (Mail.__table__, Mail, "mail", 1)
    assert mail.claim == RowLock()
    assert list(mail._definition.roles) == ["id"]
    assert mail._definition.key_columns == ()
    assert (mail._site.module, mail._site.file) == (__name__, __file__)
    assert repr(mail).startswith("<QueueTable 'mail' (test_queue_table.py:")
    with pytest.raises(TypeError):
        mail._definition.roles["group"] = mail._definition.roles["id"]  # type: ignore[index]


def test_a_table_with_a_schema_is_named_with_it() -> None:
    # contract: Q1
    work = QueueTable(table(Column("id", Integer, primary_key=True), schema="jobs"), id="id", attempt_from=0)
    assert (work.name, work.model, work.attempt_from) == ("jobs.work", None, 0)
    assert type(work.name) is str


def test_a_key_names_columns_that_may_play_roles_too() -> None:
    # contract: C6 Q1
    mail = QueueTable(Mail, id="id", group="kind", claim=AdvisoryLock("{text}-{kind}-{account}-{kind}"))
    assert [column.name for column in mail._definition.key_columns] == ["body", "kind", "account"]
    assert QueueTable(Mail, id="id", claim=AdvisoryLock("one"))._definition.key_columns == ()


def test_a_model_may_name_classes_that_are_not_there_yet() -> None:
    """A related class may be imported later, and a mapper that SQLAlchemy configures too early stays broken."""

    # contract: Q1
    class Early(DeclarativeBase):
        pass

    class Job(Early):
        __tablename__ = "early"
        id: Mapped[int] = mapped_column(primary_key=True)
        owner_id: Mapped[int] = mapped_column(sa.ForeignKey("owner.id"))
        owner: Mapped[Any] = relationship("Owner")

    described = QueueTable(Job, id="id", group=Job.owner_id)
    assert described._definition.roles["group"].name == "owner_id"
    for relation in "owner", Job.owner:
        with pytest.raises(DeclarationError, match=r"group: .*column"):
            QueueTable(Job, id="id", group=relation)

    class Owner(Early):
        __tablename__ = "owner"
        id: Mapped[int] = mapped_column(primary_key=True)

    assert Job(owner=Owner(id=1)).owner.id == 1


class Epoch(TypeDecorator[datetime]):
    """A user's type that stores timestamps as integers."""

    impl = Integer
    cache_ok = True


def test_custom_column_types_are_trusted() -> None:
    # contract: Q1
    work = table(Column("id", Integer, primary_key=True), Column("at", Epoch), Column("n", Epoch))
    assert set(QueueTable(work, id="id", run_at="at", attempt="n")._definition.roles) == {"id", "run_at", "attempt"}


@pytest.mark.parametrize(
    "columns",
    [
        [Column("id", Integer, primary_key=True)],
        [Column("no", Integer, primary_key=True), Column("id", Integer, unique=True)],
        [Column("no", Integer, primary_key=True), Column("id", Integer), UniqueConstraint("id")],
        [Column("no", Integer, primary_key=True), Column("id", Integer), Index("one", "id", unique=True)],
        [Column("no", Integer), Column("id", Integer)],  # a partial declaration without any keys
    ],
)
def test_an_id_column_must_be_unique_in_the_declared_table(columns: list[Any]) -> None:
    # contract: Q1
    assert QueueTable(table(*columns), id="id")._definition.roles["id"].name == "id"


# --- refusing ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "columns",
    [
        [Column("no", Integer, primary_key=True), Column("id", Integer)],
        [Column("no", Integer, primary_key=True), Column("id", Integer, primary_key=True)],
        [Column("no", Integer, primary_key=True), Column("id", Integer), UniqueConstraint("id", "no")],
        [Column("no", Integer, primary_key=True), Column("id", Integer), Index("many", "id")],
        [
            Column("no", Integer, primary_key=True),
            Column("id", Integer),
            Index("some", "id", unique=True, postgresql_where=sa.text("no > 1")),
        ],
    ],
)
def test_an_id_that_rows_may_share_is_refused(columns: list[Any]) -> None:
    # contract: Q1
    with pytest.raises(DeclarationError, match=r"the id column 'id' is neither the primary key nor unique"):
        QueueTable(table(*columns), id="id")


class Unmapped:
    pass


@pytest.mark.parametrize("given", [None, "mail", Unmapped, Mail(), 5])
def test_a_non_table_is_refused(given: Any) -> None:
    # contract: Q1 Z1
    with pytest.raises(DeclarationError, match=r"QueueTable \(.*\): .* isn't a table. Pass a"):
        QueueTable(given, id="id")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({}, 'the id column is missing.*id="id"'),
        ({"id": "idd"}, r"id: table 'mail' has no column 'idd' .did you mean id\?.. Its columns are id, kind, body"),
        ({"id": Other.id}, "id: .* isn't a column of table 'mail'"),
        ({"id": "id", "group": "id"}, "column 'id' is used for both id= and group="),
        ({"id": "id", "run_at": "kind"}, "run_at column 'kind' is String.*timestamps.*DateTime"),
        ({"id": "id", "processed_at": "rank"}, "processed_at column 'rank' is Integer"),
        ({"id": "id", "lease": "rank", "claim": Lease()}, "lease column 'rank' is Integer"),
        ({"id": "id", "attempt": "kind"}, "attempt column 'kind' is String.*whole number.*Integer"),
        ({"id": "id", "priority": "not_before"}, "priority column 'not_before' is DateTime"),
        ({"id": "id", "claim": Lease(5)}, r"claim=Lease\(5\) needs a lease column"),
        (
            {"id": "id", "lease": "locked_until"},
            r"claim=RowLock.* not use the lease column 'locked_until'",
        ),
        ({"id": "id", "token": "locked_by"}, "claim=RowLock.* does not use the token column 'locked_by'"),
        ({"id": "id", "token": "locked_by", "claim": Lease()}, "needs a lease column"),
        ({"id": "id", "lease": "locked_until", "claim": AdvisoryLock("a")}, "claim=AdvisoryLock.* the lease column"),
        ({"id": "id", "claim": AdvisoryLock("a-{acount}")}, r"no column 'acount'.*did you mean account\?"),
        ({"id": "id", "attempt_from": 2}, r"attempt_from is 2, .* from 0 to 1"),
    ],
)
def test_a_description_that_cannot_work_is_refused(options: dict[str, Any], words: str) -> None:
    # contract: Q1 C1 C6 J5
    with pytest.raises(DeclarationError, match=rf"QueueTable of 'mail' \(.*test_queue_table.py:\d+\).*{words}"):
        QueueTable(Mail, **options)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"claim": Lease}, r"claim is the class Lease. Use RowLock\(\), Lease"),
        ({"claim": "lease"}, "claim is 'lease'"),
        ({"attempt_from": True}, "attempt_from is True, not an int"),
    ],
)
def test_a_wrong_type_is_a_type_error(options: dict[str, Any], words: str) -> None:
    # contract: Q1 Z1
    with pytest.raises(DeclarationError, match=words):
        QueueTable(Mail, id="id", **options)


@pytest.mark.parametrize("name", ["rowlock_job", "ROWLOCK_cursor"])
def test_rowlocks_own_tables_are_no_queue_tables(name: str) -> None:
    # contract: Q2 C1
    with pytest.raises(DeclarationError, match=r"Rowlock's own. Use one of your"):
        QueueTable(table(Column("id", Integer, primary_key=True), name=name), id="id")


def test_classes_that_share_a_table_are_described_by_the_first() -> None:
    # contract: Q1
    class Parent(Base):
        __tablename__ = "parent"
        id: Mapped[int] = mapped_column(primary_key=True)
        kind: Mapped[str]
        __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "parent"}

    class Child(Parent):
        __mapper_args__ = {"polymorphic_identity": "child"}

    class Joined(Parent):
        __tablename__ = "joined"
        id: Mapped[int] = mapped_column(sa.ForeignKey("parent.id"), primary_key=True)
        __mapper_args__ = {"polymorphic_identity": "joined"}

    assert QueueTable(Parent, id="id").name == "parent"
    with pytest.raises(DeclarationError, match=r"Child shares the table 'parent' with Parent.*by a group column"):
        QueueTable(Child, id="id")
    with pytest.raises(DeclarationError, match=r"the rows of Joined are in several tables"):
        QueueTable(Joined, id="id")
