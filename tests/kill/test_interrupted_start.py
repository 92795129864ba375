"""A connection that breaks at any point of a worker's start is an outage, which `rowlock run` waits for."""

import itertools

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, QueueTable
from rowlock.errors import DatabaseUnavailable
from support.proxy import Proxy
from support.starting import prepare


# contract: K2, M5
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no connection to lose")
@pytest.mark.timeout(600)
async def test_each_lost_reply_is_an_outage(app_factory, jobs, database_url: str, engine: sa.Engine) -> None:
    table = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text))
    table.create(engine)

    @jobs.subscribe(QueueTable(table, id="id", payload="body", claim=AdvisoryLock("mail")))
    def send(body: str) -> None: ...

    @jobs.job(max_attempts=1, timeout=1, schedule="0 0 * * *")
    def nightly() -> None: ...

    app_factory()
    with Proxy(database_url) as proxy:
        for request in itertools.count():
            app = app_factory(jobs, url=proxy.url, migrate=False)
            proxy.after(b"", "reset", skip=request)
            try:
                await prepare(app)
            except DatabaseUnavailable:
                pass
            finally:
                was_armed = proxy.disarm()
                await app.aclose()
            if was_armed:
                break
    assert request > 20
