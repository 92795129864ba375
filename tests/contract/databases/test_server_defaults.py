"""Rowlock's own sessions work alike whatever the server's defaults are (C8). contributing/connections.md lists them."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context
from rowlock.errors import DatabaseUnavailable, UnsupportedDatabase
from support.databases import Database, new_name
from support.django_site import Site
from support.mixed_workload import TEXT, MixedWorkload
from support.urls import plain, sync_url

Defaults = Mapping[str, tuple[str, ...]]
"""Settings, each with its values other than the usual one."""

POSTGRESQL: Defaults = {
    "default_transaction_isolation": ("'read uncommitted'", "serializable", "'repeatable read'"),
    "default_transaction_deferrable": ("on",),
    "timezone": ("'Pacific/Chatham'",),
    "datestyle": ("'SQL, DMY'", "German"),
    "intervalstyle": ("sql_standard", "iso_8601"),
    "client_encoding": ("LATIN1", "SQL_ASCII"),
    "standard_conforming_strings": ("off",),
    "backslash_quote": ("off",),
    "bytea_output": ("escape",),
    "extra_float_digits": ("-15",),
    "array_nulls": ("off",),
    "transform_null_equals": ("on",),
    "quote_all_identifiers": ("on",),
    "session_replication_role": ("replica",),
    "row_security": ("off",),
    "synchronous_commit": ("off",),
    "plan_cache_mode": ("force_custom_plan",),
    "enable_indexscan": ("off",),
}
_OF_BOTH: Defaults = {
    "autocommit": ("0",),
    "completion_type": ("CHAIN",),
    "time_zone": ("'+12:45'",),
    "sql_select_limit": ("1",),
    "sql_safe_updates": ("1",),
    "max_join_size": ("1",),
    "sql_auto_is_null": ("1",),
    "sql_buffer_result": ("1",),
    "sql_quote_show_create": ("0",),
    "foreign_key_checks": ("0",),
    "unique_checks": ("0",),
    "auto_increment_increment": ("7",),
    "div_precision_increment": ("0",),
    "group_concat_max_len": ("4",),
    "explicit_defaults_for_timestamp": ("0",),
    "default_storage_engine": ("MyISAM",),
    "innodb_default_row_format": ("compact",),
    "character_set_server": ("latin1",),
    "init_connect": ("'SET NAMES latin1, autocommit = 0'",),
}
_MODES = ("'ANSI,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH,NO_AUTO_VALUE_ON_ZERO,HIGH_NOT_PRECEDENCE'", "''")
MYSQL: Defaults = {
    **_OF_BOTH,
    "transaction_isolation": ("'READ-UNCOMMITTED'", "SERIALIZABLE"),
    "sql_mode": _MODES,
    "sql_require_primary_key": ("1",),
    "sql_generate_invisible_primary_key": ("1",),
}
MARIADB: Defaults = {
    **_OF_BOTH,
    "tx_isolation": ("'READ-UNCOMMITTED'", "SERIALIZABLE"),
    "sql_mode": (*_MODES, "'ORACLE'", "'SIMULTANEOUS_ASSIGNMENT'"),
    "check_constraint_checks": ("0",),
}
SQLITE: Defaults = {
    "foreign_keys": ("OFF",),
    "journal_mode": ("WAL",),
    "synchronous": ("OFF",),
    "busy_timeout": ("0",),
    "case_sensitive_like": ("ON",),
    "reverse_unordered_selects": ("ON",),
    "recursive_triggers": ("ON",),
    "ignore_check_constraints": ("ON",),
    "legacy_alter_table": ("ON",),
    "trusted_schema": ("OFF",),
    "automatic_index": ("OFF",),
}
DEFAULTS = {"sqlite": SQLITE, "postgresql": POSTGRESQL, "mariadb": MARIADB, "mysql": MYSQL}
SINCE_VERSION = {"sql_generate_invisible_primary_key": (8, 0, 30)}
"""The settings that the oldest supported server lacks."""
STRICTER_LEVELS = frozenset({"serializable", "SERIALIZABLE", "'repeatable read'"})


def cases() -> Iterator[Any]:
    """Yield each database's settings all at once, which a landing runs, and then each value by itself."""
    for dialect, defaults in DEFAULTS.items():
        yield pytest.param(dialect, {name: values[0] for name, values in defaults.items()}, id=f"{dialect}-all")
        for name, values in defaults.items():
            for number, value in enumerate(values):
                yield pytest.param(dialect, {name: value}, id=f"{dialect}-{name}-{number}")


@pytest.fixture
def changeable(dialect: str, request: pytest.FixtureRequest) -> Database:
    """An empty database. The defaults of MySQL and MariaDB are global, so there it is on a throw-away server."""
    return request.getfixturevalue("own_database" if dialect in ("mariadb", "mysql") else "database")


@pytest.fixture
def observer(changeable: Database) -> Iterator[sa.Connection]:
    """A session that has begun before any default was changed."""
    with sa.create_engine(changeable.sync_url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as conn:
        yield conn


def set_defaults(observer: sa.Connection, settings: Mapping[str, str], undo: ExitStack) -> Callable[[], Any]:
    """Change the settings of new sessions. Return a function that creates a URL or an engine for `App`."""
    url = observer.engine.url
    if observer.dialect.name == "sqlite":
        return lambda: engine_with_pragmas(url, settings)
    for name, value in settings.items():
        if observer.dialect.server_version_info < SINCE_VERSION.get(name, ()):
            continue
        if observer.dialect.name == "postgresql":
            observer.exec_driver_sql(f"ALTER DATABASE {url.database} SET {name} = {value}")
        else:
            usual = observer.exec_driver_sql(f"SELECT @@GLOBAL.{name}").scalar()
            undo.callback(observer.exec_driver_sql, f"SET GLOBAL {name} = %s", (usual,))
            observer.exec_driver_sql(f"SET GLOBAL {name} = {value}")
    if STRICTER_LEVELS.isdisjoint(settings.values()):
        return lambda: url.set(drivername=url.get_backend_name())
    # Otherwise a worker with transactional jobs would refuse to start (C7).
    return lambda: sa.create_engine(url).execution_options(isolation_level="READ COMMITTED")


def engine_with_pragmas(url: sa.URL, pragmas: Mapping[str, str]) -> sa.Engine:
    engine = sa.create_engine(url)

    @sa.event.listens_for(engine, "connect")
    def set_pragmas(raw: Any, _record: object) -> None:
        for name, value in pragmas.items():
            raw.execute(f"PRAGMA {name} = {value}").close()

    return engine


@pytest.mark.rest
@pytest.mark.core
@pytest.mark.parametrize(("dialect", "settings"), list(cases()))
def test_a_mixed_workload_ends_alike(observer: sa.Connection, settings: Mapping[str, str]) -> None:
    # contract: C8
    workload = MixedWorkload(observer)
    with ExitStack() as undo:
        target = set_defaults(observer, settings, undo)
        workload.run(*(undo.enter_context(closing(App(target()))) for _ in range(2)))
    # A superuser has turned off triggers and foreign keys on purpose, and nobody else could turn them on.
    assert workload.has_orphans() == ("session_replication_role" in settings)


@pytest.mark.databases("mariadb", reason="C8: only it has this mode")
def test_a_mode_that_turns_empty_strings_into_null_is_refused(database: Database) -> None:
    # contract: C8
    url = database.parsed.update_query_dict({"init_command": "SET sql_mode = 'EMPTY_STRING_IS_NULL'"})
    with closing(App(url)) as app, pytest.raises(UnsupportedDatabase, match="Remove it from sql_mode"):
        app.migrate()


@pytest.mark.databases("mariadb", "mysql", reason="C8: only they have this setting")
def test_a_server_that_disconnects_at_each_commit_fails_the_first_call(database: Database) -> None:
    # contract: C8
    url = database.parsed.update_query_dict({"init_command": "SET completion_type = 'RELEASE'"})
    with closing(App(url)) as app, pytest.raises(DatabaseUnavailable, match="closed the connection"):
        app.migrate()


@pytest.mark.databases("sqlite", reason="C8: only it has these settings")
@pytest.mark.parametrize(("name", "value"), [("count_changes", 1), ("full_column_names", 1), ("short_column_names", 0)])
def test_a_pragma_that_changes_results_is_refused(database: Database, name: str, value: int) -> None:
    # contract: C8
    engine = engine_with_pragmas(database.sync_url, {name: str(value)})
    with closing(App(engine)) as app, pytest.raises(UnsupportedDatabase, match=f"PRAGMA {name}"):
        app.migrate()


@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="C8: an engine for MySQL must have utf8mb4")
@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_an_engine_with_another_client_encoding_sends_all_characters(observer: sa.Connection, driver: str) -> None:
    # contract: C8
    url = observer.engine.url.set(drivername=f"postgresql+{driver}")
    engine = sa.create_engine(url, connect_args={"client_encoding": "LATIN1"}, poolclass=sa.NullPool)
    with closing(App(engine)) as app, closing(App(engine)) as other_app:
        MixedWorkload(observer).run(app, other_app)


@pytest.fixture
def sql_ascii(database: Database) -> Iterator[sa.URL]:
    """A database whose server doesn't know what its bytes mean."""
    assert database.server
    name = new_name()
    database.server.run(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    yield database.parsed.set(database=name)
    database.server.run(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="C8: only it has this encoding")
def test_a_sql_ascii_database_works(sql_ascii: sa.URL) -> None:
    # contract: C8
    options: dict[str, Any] = {"client_encoding": "UTF8", "isolation_level": "AUTOCOMMIT", "poolclass": sa.NullPool}
    engine = sa.create_engine(sync_url(sql_ascii), **options)
    with engine.connect() as observer, closing(App(sql_ascii)) as app, closing(App(sql_ascii)) as other_app:
        MixedWorkload(observer).run(app, other_app)


DJANGO_TASKS = f"""
    with transaction.atomic():
        joined = tasks.echo.enqueue({TEXT!r})
    alone = tasks.echo.enqueue({TEXT!r})
    app.queues.pause("other")
    app.run_burst()
    for result in (joined, alone):
        result.refresh()
        assert result.return_value == {TEXT!r}
    assert app.jobs.list().items[0].state == "succeeded"
"""


@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="C8: only it has this encoding")
def test_django_works_on_a_sql_ascii_database(sql_ascii: sa.URL, tmp_path: Path) -> None:
    # contract: C8, G2
    Site(tmp_path, plain(sql_ascii)).run(DJANGO_TASKS, migrate=True)


@pytest.mark.rest
@pytest.mark.databases("mariadb", "mysql", reason="C8: only they have this setting")
def test_django_works_on_a_server_that_chains_transactions(
    changeable: Database, observer: sa.Connection, tmp_path: Path
) -> None:
    # contract: C8, G2
    with ExitStack() as undo:
        set_defaults(observer, {"completion_type": "CHAIN"}, undo)
        Site(tmp_path, changeable.url).run(DJANGO_TASKS, migrate=True)


@pytest.mark.rest
@pytest.mark.databases("mysql", reason="C8: only it misreports this setting")
def test_django_is_refused_until_its_connection_really_commits(
    changeable: Database, observer: sa.Connection, tmp_path: Path
) -> None:
    # contract: C8, G2
    site = Site(tmp_path, changeable.url)
    site.manage("migrate")
    with ExitStack() as undo:
        set_defaults(observer, {"autocommit": "0"}, undo)
        refusal = site.manage("shell", "-c", "from shop import tasks; tasks.echo.enqueue('lost')", code=1)
        assert 'Add "SET autocommit = 1" to init_command' in refusal
        site.configure("DB['OPTIONS']['init_command'] = 'SET autocommit = 1'")
        site.run(DJANGO_TASKS)


@pytest.mark.rest
@pytest.mark.databases("mysql", reason="C8: only it misreports this setting")
@pytest.mark.parametrize("is_async", [False, True])
def test_handlers_share_a_connection_if_autocommit_is_off(observer: sa.Connection, is_async: bool) -> None:
    # contract: C8
    sessions: list[int] = []

    def book(ctx: Context) -> None:
        sessions.append(ctx.connection.scalar(sa.func.connection_id()))

    async def abook(ctx: Context) -> None:
        sessions.append(await ctx.aconnection.scalar(sa.func.connection_id()))

    with ExitStack() as undo:
        target = set_defaults(observer, {"autocommit": "0"}, undo)
        app = undo.enter_context(closing(App(target(), settings={"job": {"workers": 1}})))
        job = app.job(name="book", transactional=True, max_attempts=1, timeout=60)(abook if is_async else book)
        app.migrate()
        job.enqueue()
        job.enqueue()
        app.run_burst()
    assert sessions == [sessions[0]] * 2
