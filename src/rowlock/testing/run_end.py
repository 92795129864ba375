"""When the test process exits, note what it leaves in the databases that it has passed as `engine=`.

The end of the last `TestApp` would be too early, because tests that don't use the kit can follow it.
"""

import atexit
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from sqlalchemy import URL, Connection

from rowlock.app import App
from rowlock.features.installed import FEATURES
from rowlock.store.connections.database import Database
from rowlock.store.connections.targets import Target
from rowlock.store.dialects.sqlite import file
from rowlock.testing import leftovers, real_jobs

MAX_DATABASES = 100
"""How many of the most recent databases get a note. With a new database for each test, the exit would be slow."""

_noters: dict[URL, dict[str | None, Callable[[], None]]] = {}
"""The functions that write the notes, by URL and schema. The most recent URL comes last."""


def note_at_exit(db: Database, app: App) -> None:
    """Note this database's leftovers when the process exits."""
    _noters[db.url] = by_schema = _noters.pop(db.url, {})
    by_schema[db.schema] = partial(_note, db.name, db.target, db.schema, app)
    if len(_noters) > MAX_DATABASES:
        del _noters[next(iter(_noters))]


def forget(database: str) -> None:
    """Leave out the database of this name, which is about to be dropped."""
    for url in [url for url in _noters if url.database == database]:
        del _noters[url]


@atexit.register
def _note_all() -> None:
    for by_schema in _noters.values():
        with suppress(Exception):  # the tests may have dropped the database or stopped its server
            for note in by_schema.values():
                note()


def _note(name: str, target: Target, schema: str | None, app: App) -> None:
    with closing(Database(name, target, features=FEATURES, schema=schema)) as db:
        if db.dialect.has_server or Path(file.path_of(db.url)).is_file():  # connecting would create it again
            db.run(_note_unless_real, app)


def _note_unless_real(conn: Connection, db: Database, app: App) -> None:
    if real_jobs.find_refusal(conn, db, app) is None:
        leftovers.note_end(conn, db, real_jobs.real_now(conn, db))
    else:
        leftovers.delete_notes(conn, db)
