"""A backlog in a queue table of the user. An item is a row, from its INSERT to its deletion."""

import sqlalchemy as sa

from bench.features.harness import Run, finish, row
from rowlock import AdvisoryLock, Lease, QueueTable, RowLock

SERVERS = ("postgresql", "mariadb", "mysql")


@row(50)
def lease(run: Run) -> None:
    _backlog(run, claim=Lease(), lease="locked_until")


@row(20, databases=SERVERS)
def row_lock(run: Run) -> None:
    _backlog(run, claim=RowLock())


@row(20, databases=SERVERS)
def advisory_lock(run: Run) -> None:
    _backlog(run, claim=AdvisoryLock("mail-{id}"))


def _backlog(run: Run, **options: object) -> None:
    table = sa.Table(
        "mail",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.Text),
        sa.Column("attempt", sa.Integer),
        sa.Column("locked_until", sa.DateTime(timezone=True)),
        sqlite_autoincrement=True,
    )
    engine = sa.create_engine(run.here.engine().url)
    table.create(engine)
    mails = QueueTable(table, id="id", payload="body", attempt="attempt", **options)
    run.app.subscribe(mails, workers=4, timeout=30)(_send)
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=size), engine.begin() as conn:
            conn.execute(table.insert().values([{"body": "Welcome"}] * size))


def _send(body: str) -> None:
    finish()
