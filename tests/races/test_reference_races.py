"""A child that is inserted before or during any statement of a sweep survives, if it is committed (N13)."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Lifecycle, Retention
from rowlock.testing import TestApp
from support.databases import Database
from support.races import in_background
from support.waiting import wait_until

SHORT_WAITS = {"postgresql": "SET lock_timeout = 100", "sqlite": "PRAGMA busy_timeout = 100"}


class Meddler:
    """Inserts a child just before the sweep's statement number `step` on the parent.

    With `holds`, it commits only when the sweep waits for it, or has ended.
    """

    def __init__(self, database: Database, engine: sa.Engine, step: int, *, holds: bool) -> None:
        self._database = database
        self._conn = engine.connect()
        self._left = step
        self._holds = holds
        self._has_ended = False
        self._commit: Future[None] | None = None
        self.has_tried = False
        self.has_inserted = False

    def before_statement(self, conn: sa.Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if conn is not self._conn and "FROM parent" in statement and "WHERE" in statement:
            self._left -= 1
            if self._left == 0:
                self._insert()

    def _insert(self) -> None:
        self.has_tried = True
        conn = self._conn
        with suppress(sa.exc.DBAPIError):  # the sweep has locked the parent
            if conn.dialect.name == "sqlite":
                conn.exec_driver_sql("PRAGMA foreign_keys = ON")
            conn.exec_driver_sql(SHORT_WAITS.get(conn.dialect.name, "SET innodb_lock_wait_timeout = 1"))
            conn.exec_driver_sql("INSERT INTO child VALUES (1, 1)")
            self.has_inserted = True
        if not self.has_inserted:
            conn.rollback()
        elif self._holds:
            self._commit = in_background(self._commit_late)
        else:
            conn.commit()

    def _commit_late(self) -> None:
        wait_until(lambda: self._has_ended or self._database.waiting())
        self._conn.commit()

    def end(self) -> None:
        self._has_ended = True
        if self._commit is not None:
            self._commit.result(30)
        self._conn.close()


@pytest.mark.parametrize("column", ["code", "id"])  # InnoDB locks only the index that a new child refers to
def test_a_late_child_survives(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, column: str
) -> None:
    # contract: N13
    metadata = sa.MetaData()
    columns = sa.Column("code", sa.Integer, unique=True), sa.Column("created_at", sa.DateTime)
    parent = sa.Table("parent", metadata, sa.Column("id", sa.Integer, primary_key=True), *columns)
    key = sa.Column("parent", sa.ForeignKey(parent.c[column], ondelete="CASCADE"))
    child = sa.Table("child", metadata, sa.Column("id", sa.Integer, primary_key=True), key)
    metadata.create_all(engine)
    app = app_factory()
    app.lifecycle(parent, Lifecycle("transient", retention=Retention("7d")))
    app.lifecycle(child, Lifecycle("record"))
    with TestApp(app, engine=engine) as case:
        for holds in (False,) if engine.name == "sqlite" else (False, True):
            for step in count(1):
                with engine.begin() as conn:
                    conn.execute(child.delete())
                    conn.execute(parent.delete())
                    conn.exec_driver_sql("INSERT INTO parent VALUES (1, 1, '2020-01-01 00:00:00.000000')")
                meddler = Meddler(database, engine, step, holds=holds)
                sa.event.listen(sa.Engine, "before_cursor_execute", meddler.before_statement)
                try:
                    case.sweep()
                finally:
                    sa.event.remove(sa.Engine, "before_cursor_execute", meddler.before_statement)
                    meddler.end()
                with engine.connect() as conn:
                    left = [len(conn.execute(table.select()).all()) for table in (parent, child)]
                assert left == [meddler.has_inserted] * 2, (step, holds)
                if not meddler.has_tried:
                    break
            assert step > 4
