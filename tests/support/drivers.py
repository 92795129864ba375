"""Connections of plain drivers, as an application may have set them up."""

import inspect
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg
import psycopg
import psycopg2
import psycopg2.extras
import sqlalchemy as sa
from psycopg.rows import dict_row
from psycopg.types.json import JsonbDumper
from psycopg.types.string import TextLoader

from support.installed import require_module

TEXT = "é 😀 100% :name $1 ?"


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class Caller:
    """An application's connection, with unusual rows and codecs. Its methods hide whether the driver is async."""

    def __init__(self, raw: Any, driver: str) -> None:
        self.raw, self.is_asyncpg, self.is_async = raw, "asyncpg" in driver, "async" in driver

    async def sql(self, statement: str) -> Any:
        if self.is_asyncpg:
            return await self.raw.fetchrow(statement)
        cursor = self.raw.cursor()
        await done(cursor.execute(statement))
        rows = await done(cursor.fetchall()) if cursor.description else [None]
        await done(cursor.close())
        return rows[0]

    async def call(self, owner: Any, method: str, *args: Any, **options: Any) -> Any:
        return await done(getattr(owner, f"a{method}" if self.is_async else method)(*args, **options))

    async def enqueue(self, job: Any, **options: Any) -> Any:
        return await self.call(job.using(self.raw, **options), "enqueue", TEXT)

    async def begin(self) -> None:
        if self.is_asyncpg or self.autocommits:
            await self.sql("BEGIN")

    async def end(self, how: str) -> None:
        await (self.sql(how) if self.is_asyncpg or self.autocommits else done(getattr(self.raw, how)()))

    @property
    def autocommits(self) -> bool:
        if isinstance(self.raw, sqlite3.Connection):
            return self.raw.isolation_level is None
        return self.is_asyncpg or getattr(self.raw, "get_autocommit", lambda: self.raw.autocommit)()

    async def habits(self) -> Any:
        """Return what the application's own statements get."""
        time = "CAST('2020-01-01 00:00:00' AS {})".format("datetime" if hasattr(self.raw, "ping") else "timestamptz")
        row = await self.sql(f"SELECT 'text' AS a, {'1' if isinstance(self.raw, sqlite3.Connection) else time} AS b")
        return type(row), dict(row), self.autocommits


class Record(asyncpg.Record):
    def __iter__(self) -> Any:
        return iter(self.keys())


async def time_as_text(raw: Any) -> None:
    await raw.set_type_codec("timestamptz", schema="pg_catalog", encoder=str.strip, decoder=str)


@asynccontextmanager
async def connect(driver: str, url: sa.URL, *, autocommit: bool = False) -> AsyncIterator[Caller]:
    dsn, is_pooled = url.set(drivername="postgresql").render_as_string(hide_password=False), "pgbouncer" in driver
    if driver == "asyncpg-pool":
        pool = asyncpg.create_pool(dsn, min_size=1, max_size=1, record_class=Record, init=time_as_text)
        async with pool, pool.acquire() as raw:
            yield Caller(raw, driver)
        return
    if driver.startswith("asyncpg"):
        raw = await asyncpg.connect(dsn, record_class=Record, statement_cache_size=0 if is_pooled else 100)
        await time_as_text(raw)
    elif driver == "psycopg2":
        raw = psycopg2.connect(dsn, cursor_factory=psycopg2.extras.RealDictCursor)
        raw.autocommit = autocommit
        psycopg2.extensions.register_type(psycopg2.extensions.new_type((1184,), "TIME", lambda text, _: text), raw)
    elif driver.startswith("psycopg"):
        is_async = "async" in driver
        kind: Any = psycopg.AsyncConnection if is_async else psycopg.Connection
        cursor = psycopg.AsyncRawCursor if is_async else psycopg.RawCursor
        options = {"prepare_threshold": None} if is_pooled else {}
        raw = await done(
            kind.connect(dsn, autocommit=autocommit, row_factory=dict_row, cursor_factory=cursor, **options)
        )
        raw.adapters.register_loader("timestamptz", TextLoader)
        raw.adapters.register_dumper(list, JsonbDumper)
    elif driver == "sqlite3":
        raw = sqlite3.connect(str(url.database), isolation_level=None if autocommit else "DEFERRED")
        raw.row_factory = lambda cursor, row: {
            each[0]: value for each, value in zip(cursor.description, row, strict=True)
        }
        raw.text_factory = bytes
    else:
        module = require_module(driver)
        engine = sa.create_engine(url.set(drivername=f"mysql+{driver.lower()}"))
        options = engine.dialect.create_connect_args(engine.url)[1]
        del options["client_flag"]  # SQLAlchemy's FOUND_ROWS
        codecs = dict(require_module(f"{driver}.converters").conversions)
        del codecs[12]  # DATETIME
        cursor = require_module(f"{driver}.cursors").SSDictCursor
        raw = module.connect(**options, autocommit=autocommit, cursorclass=cursor, conv=codecs, use_unicode=False)
    try:
        yield Caller(raw, driver)
    finally:
        await done(raw.close())
