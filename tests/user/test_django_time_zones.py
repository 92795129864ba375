"""Handlers, queue tables and retention in a Django project whose times aren't in UTC."""

from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import Site, all_drivers

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

SETTINGS = {
    "without USE_TZ": ("USE_TZ = False; TIME_ZONE = 'Etc/GMT+8'", 0),
    "the database's zone": ("DB['TIME_ZONE'] = 'Etc/GMT+8'", 0),
    # Django stores UTC, but gives the process this zone. So a table that is no model may hold local times.
    "only for display": ("TIME_ZONE = 'Etc/GMT+8'", 8),
}
"""Each project's settings, and how many hours late its rows are deleted."""
PROGRAM = """
from datetime import UTC, datetime, timedelta
import sqlalchemy as sa
from django.utils import timezone
from rowlock import Lease, Lifecycle, QueueTable, Ttl
from rowlock.features.retention import sweeper

metadata = sa.MetaData()
login = sa.Table("login", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("seen", sa.DateTime))
times = sa.Column("until", sa.TIMESTAMP(timezone=True)), sa.Column("done_at", sa.DateTime)
mail = sa.Table("mail", metadata, sa.Column("id", sa.Integer, primary_key=True), *times)
app.lifecycle(login, Lifecycle("transient", ttl=Ttl("seen", "1h")))

@app.subscribe(
    QueueTable(mail, id="id", lease="until", processed_at="done_at", claim=Lease(60)), transactional=True, timeout=30
)
def send() -> None: ...

def read(column):
    return app.database.run(lambda conn, _: conn.scalars(sa.select(column)).all())

metadata.create_all(app.database.engine())
with connection.cursor() as cursor:
    cursor.execute("INSERT INTO mail (id) VALUES (1)")
    for minutes in (50, 70):
        seen = connection.ops.adapt_datetimefield_value(timezone.now() - timedelta(hours={late}, minutes=minutes))
        cursor.execute("INSERT INTO login VALUES (%s, %s)", [minutes, seen])
sweeper.FIRST_PAUSE_S = 0
with app.worker_thread():
    wait_until(lambda: 70 not in read(login.c.id))
    done_at = wait_until(lambda: read(mail.c.done_at)[0])
assert read(login.c.id) == [50]
assert abs(done_at.replace(tzinfo=UTC) - datetime.now(UTC)) < timedelta(minutes=10), done_at
assert app.retention.plan()[-1].margin == timedelta(hours=8)
"""


@all_drivers
@pytest.mark.sql("mariadb")
@pytest.mark.parametrize("project", SETTINGS)
def test_djangos_zone_shifts_no_time(database: Database, driver: str, project: str, tmp_path: Path) -> None:
    # contract: N12, Q13
    settings, late = SETTINGS[project]
    Site(tmp_path, database.url, driver, settings).run(PROGRAM.format(late=late), migrate=True)


HANDLERS = """
from datetime import UTC, datetime, timedelta
import sqlalchemy as sa
from rowlock import Context, Lease, QueueTable

def hours_ahead():
    with connection.cursor() as cursor:
        cursor.execute("SELECT LOCALTIMESTAMP")
        return round((cursor.fetchone()[0].replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(hours=1))

seen = {"view": hours_ahead()}
columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("until", sa.DateTime)
mail = sa.Table("mail", sa.MetaData(), *columns)
mail.create(app.database.engine())
connection.cursor().execute("INSERT INTO mail (id) VALUES (1)")

@app.subscribe(QueueTable(mail, id="id", lease="until", claim=Lease(60)), transactional=True, timeout=30)
def send() -> None:
    seen["row"] = hours_ahead()

@app.job(name="book", transactional=True, max_attempts=1, timeout=30)
def book(ctx: Context) -> None:
    seen["job"] = hours_ahead()
    ctx.progress(1, 2)

@app.job(name="flow", max_attempts=1, timeout=30)
def flow(ctx: Context) -> None:
    seen["step"] = ctx.transaction("look", hours_ahead)

ids = [book.enqueue().id, flow.enqueue().id]
app.run_burst()
assert seen == dict.fromkeys(["view", "row", "job", "step"], -8), seen
for id in ids:
    assert abs(app.jobs.get(id).finished_at - datetime.now(UTC)) < timedelta(minutes=10)
"""


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L8: SQLite's sessions have no zone")
def test_handlers_have_the_zone_of_a_view(database: Database, tmp_path: Path) -> None:
    # contract: L8, Q13
    on_mysql = "DB['OPTIONS']['init_command'] = \"SET time_zone = '-08:00'\""  # there, Django sets no zone
    settings = "DB['TIME_ZONE'] = 'Etc/GMT+8'" if database.dialect == "postgresql" else on_mysql
    site = Site(tmp_path, database.url)
    site.configure(settings)
    site.run(HANDLERS, migrate=True)
