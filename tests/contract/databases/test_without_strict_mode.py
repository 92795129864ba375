"""Sessions with an empty `sql_mode`, in which MySQL and MariaDB truncate a value instead of refusing it."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, registry

from rowlock import AdvisoryLock, App, Lease, QueueTable, RowLock
from support.drivers import done
from support.urls import async_url

pytestmark = [pytest.mark.rest, pytest.mark.databases("mariadb", "mysql", reason="Q12: only they have sql_mode")]
FORMS = {"row lock": RowLock(), "lease": Lease(), "advisory lock": AdvisoryLock("row-{id}")}


@pytest.fixture
def url(engine: sa.Engine) -> sa.URL:
    return engine.url.update_query_dict({"init_command": "SET sql_mode = ''"})


def create_table(engine: sa.Engine, name: str, length: int) -> sa.Table:
    table = sa.Table(
        name,
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("attempt", sa.Integer, server_default="1"),
        sa.Column("lease", sa.DateTime),
        sa.Column("body", sa.String(length, collation="latin1_bin")),
    )
    table.create(engine)
    return table


def bodies(engine: sa.Engine, table: sa.Table) -> list[str]:
    with engine.connect() as conn:
        return list(conn.scalars(sa.select(table.c.body)))


@pytest.mark.parametrize("is_async", [False, True])
async def test_insert_refuses_a_payload_that_does_not_fit(
    app_factory: Callable[..., App], engine: sa.Engine, url: sa.URL, is_async: bool
) -> None:
    # contract: Q12
    app = app_factory()
    mail = create_table(engine, "mail", 10)
    notes = create_table(engine, "note", 200)

    @registry().mapped
    class Note:
        __table__ = notes

    @app.subscribe(QueueTable(mail, id="id", payload="body"))
    def send(body: str) -> None: ...

    if is_async:
        session = AsyncSession(create_async_engine(async_url(url), poolclass=sa.NullPool))
    else:
        session = Session(sa.create_engine(url, poolclass=sa.NullPool))
    insert = send.ainsert if is_async else send.insert
    try:
        for body in ("longer than the column", "雪"):
            with pytest.raises(sa.exc.DBAPIError, match="body"):
                await done(insert(body, connection=session))
        session.add(Note(body=sa.literal_column("@@sql_mode")))  # the insert flushes it
        await done(insert("Zoë", connection=session))
        assert await done(session.scalar(sa.text("SELECT @@sql_mode"))) == ""
        await done(session.commit())
    finally:
        await done(session.close())
        await app.aclose()
    assert bodies(engine, mail) == ["Zoë"]
    assert bodies(engine, notes) == [""]


@pytest.mark.parametrize("form", FORMS)
def test_a_row_that_does_not_fit_its_dead_letter_table_stays(
    app_factory: Callable[..., App], engine: sa.Engine, url: sa.URL, form: str
) -> None:
    # contract: Q12
    app = app_factory(url=url)
    mail = create_table(engine, "mail", 100)
    failed = create_table(engine, "failed_mail", 5)
    lease = "lease" if form == "lease" else None
    queue = QueueTable(mail, id="id", attempt="attempt", payload="body", lease=lease, claim=FORMS[form])

    @app.subscribe(queue, max_attempts=1, dead_letter=failed, transactional=True)
    def send(body: str) -> None:
        raise ConnectionRefusedError

    with engine.begin() as conn:
        conn.execute(mail.insert(), [{"body": "fits"}, {"body": "doesn't fit"}])
    app.run_burst()
    assert bodies(engine, failed) == ["fits"]
    assert bodies(engine, mail) == ["doesn't fit"]
