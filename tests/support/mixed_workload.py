"""A small workload that sends most kinds of Rowlock's statements, and checks what they have stored."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Context, Dead, Lease, Lifecycle, QueueTable, Retry, RowLock, Signal, Ttl
from rowlock.testing.sweeping import sweep
from support.waiting import wait_until
from support.writes import Writes

TEXT = "a\\b'c\"d%e_f:g é€🎉 "
"""Each character here has a special meaning in some mode, or is missing in some encoding."""
GO = Signal[str]("go")
CLAIMS = {"lease": Lease(), "advisory": AdvisoryLock("mail-{id}"), "row_lock": RowLock()}
PAST = datetime(2021, 2, 3, 4, 5, 6)  # noqa: DTZ001 - for a column without a zone


class MixedWorkload:
    """Jobs, a workflow, queue tables, retention and each public write.

    `observer` is a connection in autocommit mode and with the usual settings. It sees only what was committed.
    """

    def __init__(self, observer: sa.Connection) -> None:
        self._observer = observer
        self._seen: list[tuple[str, Any]] = []
        metadata = sa.MetaData()
        forms = [form for form in CLAIMS if (form, observer.dialect.name) != ("row_lock", "sqlite")]
        self._mails = {form: _mail_table(f"mail_{form}", metadata) for form in forms}
        self._login = sa.Table("login", metadata, _id(), sa.Column("at", sa.DateTime))
        login_id = sa.Column("login_id", sa.ForeignKey("login.id", ondelete="CASCADE"), index=True)
        self._click = sa.Table("click", metadata, _id(), login_id)
        metadata.create_all(observer)
        for table in self._mails.values():
            observer.execute(table.insert(), [{"body": body.encode(), "run_at": PAST} for body in (TEXT, "again")])
        logins = [{"id": 1, "at": PAST}, {"id": 2, "at": PAST}, {"id": 3, "at": PAST.replace(year=2999)}]
        observer.execute(self._login.insert(), logins)
        observer.execute(self._click.insert(), [{"login_id": 1}, {"login_id": 3}])

    def run(self, app: App, other_app: App) -> None:
        """Migrate an empty database, and run everything. Both applications are new, and use that database."""
        app.migrate()
        self._subscribe(app)
        app.lifecycle(self._login, Lifecycle("transient", ttl=Ttl("at", "1d")))
        self._run_jobs(app)
        self._check_tables()
        self._write_all(other_app)

    def _subscribe(self, app: App) -> None:
        def send(body: bytes) -> Retry | None:
            self._seen.append(("row", body.decode()))
            return Retry("1h") if body == b"again" else None

        for form, table in self._mails.items():
            lease = "until" if form == "lease" else None
            queue = QueueTable(table, id="id", payload="body", run_at="run_at", lease=lease, claim=CLAIMS[form])
            app.subscribe(queue, transactional=form != "advisory", timeout=60)(send)

    def _run_jobs(self, app: App) -> None:
        text = TEXT
        options: dict[str, Any] = {"max_attempts": 2, "timeout": 60}
        app.limit("slow", concurrency=1)

        @app.job(name="echo", dedupe_for="1h", keep_result="1h", **options)
        async def echo(value: str, share: float) -> tuple[str, float]:
            return value, share

        @app.job(name="book", transactional=True, limit="slow", **options)
        def book(ctx: Context, value: str) -> Dead | None:
            ctx.progress(1, 2, value)
            echo.using(key="booked").enqueue(value, 0)
            return Dead(value) if value == text else None

        @app.job(name="flow", keep_result="1h", **options)
        async def flow(ctx: Context) -> str:
            await ctx.atransaction("book", book.aenqueue, "")
            return await ctx.await_signal("wait", GO, timeout="1h")

        share = 0.1 + 0.2
        calls = [echo.using(key=key, lock=key).prepare(text, share) for key in (text, text.strip(), None, "NULL", None)]
        echoes = [each.id for each in app.enqueue_many(calls)]
        with app.batch(echo.prepare("then", 0)) as batch:
            dead = book.using(batch=batch).enqueue(text).id
        waiting = flow.using(key="flow").enqueue().id
        flow.using(key="flow").signal(GO, text)
        later = echo.using(delay="1h").enqueue("later", 0).id
        assert self._states() == {"pending": 8}
        with app.worker_thread():
            wait_until(
                lambda: self._states() == {"succeeded": 9, "dead": 1, "pending": 1}, what=lambda: str(self._states())
            )
            wait_until(lambda: len(self._seen) == 2 * len(self._mails))

        assert [echo.result(id) for id in echoes] == [(text, share)] * 5
        assert [app.jobs.get(id).key for id in echoes] == [text, text.strip(), None, "NULL", None]
        assert not echo.using(key=text).enqueue(text, share).created
        assert flow.result(waiting) == text
        assert app.jobs.get(dead).error_summary.startswith(text.strip())
        assert abs(app.jobs.get(later).run_at - datetime.now(UTC) - timedelta(hours=1)) < timedelta(minutes=10)
        assert len(app.jobs.list().items) == 11
        assert [each.id for each in app.jobs.list(key=text).items] == echoes[:1]
        assert {each.kind for each in app.status().problems} <= {"no_workers", "dead"}
        assert asyncio.run(_sweep(app)).errors == ()

    def _states(self) -> dict[str, int]:
        return dict(self._observer.exec_driver_sql("SELECT state, count(*) FROM rowlock_job GROUP BY state").all())

    def _check_tables(self) -> None:
        assert sorted(self._seen) == sorted([("row", TEXT), ("row", "again")] * len(self._mails))
        in_an_hour = datetime.now(UTC).replace(tzinfo=None) + timedelta(hours=1)
        for table in self._mails.values():
            [row] = self._observer.execute(table.select())
            assert abs(row.run_at - in_an_hour) < timedelta(minutes=10)
        assert self._observer.scalars(sa.select(self._login.c.id)).all() == [3]

    def has_orphans(self) -> bool:
        """Return whether retention has left a row that an `ON DELETE CASCADE` should have deleted."""
        return self._observer.scalars(sa.select(self._click.c.login_id)).all() != [3]

    def _write_all(self, app: App) -> None:
        writes = Writes(app)
        writes.prepare()
        for name in writes.rows:
            writes.call(name)
        proofs = self._observer.exec_driver_sql("SELECT " + ", ".join(row.proof for row in writes.rows.values())).one()
        assert [name for name, is_done in zip(writes.rows, proofs, strict=True) if not is_done] == []


async def _sweep(app: Any) -> Any:
    try:
        return await sweep(app)
    finally:
        await app.aclose()


def _id() -> sa.Column[int]:
    return sa.Column("id", sa.Integer, primary_key=True)


def _mail_table(name: str, metadata: sa.MetaData) -> sa.Table:
    times = [sa.Column(each, sa.DateTime) for each in ("run_at", "until")]
    return sa.Table(name, metadata, _id(), sa.Column("body", sa.LargeBinary), *times)
