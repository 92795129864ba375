"""The private names of other libraries that Rowlock uses or replaces. Any release may change them, so all are here."""

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

import pytest

import rowlock
from rowlock.celery import internals

# The names by the class or module that defines them or whose code sets them. Search `src/` for a name to see its use.
PRIVATE = {
    # Celery, kombu and billiard. Their part is in the package, because `attach` checks it in every program.
    **internals.INTERNALS,
    # SQLAlchemy
    "sqlalchemy.connectors.asyncio:AsyncAdapt_dbapi_cursor": "_async_soft_close",
    "sqlalchemy.dialects.postgresql.asyncpg:AsyncAdapt_asyncpg_connection": "_prepared_statement_cache"
    " _prepared_statement_name_func",
    "sqlalchemy.engine:AdaptedConnection": "_connection",
    "sqlalchemy.engine:Connection": "_handle_dbapi_exception _has_events",
    "sqlalchemy.engine:Engine": "_has_events",
    "sqlalchemy.engine.default:DefaultDialect": "_on_connect_isolation_level",
    "sqlalchemy.orm.base": "_sa_class_manager _sa_instance_state",
    "sqlalchemy.orm:Session": "_close_impl _merge",
    "sqlalchemy.pool:Pool": "_create_connection _creator _dialect _dispatch _do_get _do_return_conn _invalidate"
    " _pre_ping _recycle _reset_on_return",
    "sqlalchemy.pool:Pool._creator.fset": "_invoke_creator",
    "sqlalchemy.schema:SchemaItem": "_use_schema_map",
    "sqlalchemy.util": "await_only greenlet_spawn",  # the whole module is private
    "alembic.autogenerate.api:AutogenContext": "_name_filters _object_filters",
    "alembic.util:Dispatcher": "_registry",
    # Drivers
    "aiosqlite:Connection": "_conn _execute",
    "asyncmy.connection:Connection": "_client_flag _request_authentication _ssl_context _transport server_capabilities",
    "asyncpg:Connection": "_cancel_current_command _check_open _config _execute _get_statement _loop _protocol"
    " _stmt_cache _stmt_cache_enabled _stmt_exclusive_section _transport ignore_custom_codec",
    "asyncpg.connection:_StatementCache": "set_max_size",
    "asyncpg.pool:PoolConnectionProxy": "_con",
    "asyncpg.protocol.protocol:PreparedStatementState": "_get_attributes",
    "asyncpg.protocol.protocol:Protocol": "_is_cancelling",
    "psycopg:AsyncConnection": "_close_interrupted _try_cancel",
    "psycopg:Connection": "_close_interrupted _try_cancel",
    "pymysql.connections:Connection": "_read_timeout _request_authentication _sock _write_timeout client_flag"
    " server_capabilities ssl",
    # Web
    "django.db.backends.base.base:BaseDatabaseWrapper": "run_on_commit",
    "django.db.backends.dummy.base:DatabaseOperations": "execute_sql_flush",
    "django.db.transaction:Atomic": "_from_testcase",
    "django.tasks:TaskResult": "_return_value",
    "django.test.utils": "_TestState",
    "django.test.utils:setup_test_environment": "saved_data",
    "uvicorn:Server": "capture_signals",
    "uvicorn.protocols.http.h11_impl:H11Protocol": "cycle loop on_response_complete transport",
    "uvicorn.protocols.http.h11_impl:RequestResponseCycle": "more_body response_started",
    # Python
    "asyncio:Task": "_asyncio_awaited_by",
    "atexit": "_run_exitfuncs",
    "threading:Thread": "_target",
    "weakref:finalize": "_registry",
    "importlib._bootstrap:_load_unlocked": "_initializing",
    "sys": "_current_frames _getframe",
}
ADDED_IN = {
    ("asyncmy", "_transport"): "0.3",
    ("psycopg", "_close_interrupted"): "3.3.11",
    ("sqlalchemy", "_async_soft_close"): "2.0.44",
}
"""The names that a library's lowest allowed version lacks, with the version from which Rowlock needs them."""
PUBLIC = {"_asdict", "_exit", "_fields", "_get_current_object", "_make", "_mapping", "_replace", "_types_namespace"}
"""Documented despite their underscore: by named tuples, `os`, Werkzeug's proxies, SQLAlchemy's rows and pydantic."""
PUBLIC |= {"_base_manager", "_meta"}  # and by Django's models
PUBLIC |= {"_name_"}  # and by `enum`

LISTED = [(owner, name) for owner, names in PRIVATE.items() for name in names.split()]
SOURCE = Path(rowlock.__file__).parent


def is_too_old(owner: str, name: str) -> bool:
    library = re.split("[.:]", owner)[0]
    added_in = ADDED_IN.get((library, name))
    return added_in is not None and numbers(metadata.version(library)) < numbers(added_in)


def numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def has(owner: str, name: str) -> bool:
    if internals._has(owner, name):
        return True
    # That finds neither a parameter, nor a name in a string, nor an attribute that compiled code sets.
    try:
        path = Path(inspect.getfile(pkgutil.resolve_name(owner)))
    except ImportError, AttributeError, TypeError:  # the owner is gone, or built into Python
        return False
    if path.suffix == ".py":
        return re.search(rf'^ +{name}[=:].*,$|= "{name}"$', path.read_text(), re.MULTILINE) is not None
    cython = path.with_name(f"{path.name.partition('.')[0]}.pyx")
    return cython.exists() and f"self.{name} = " in cython.read_text()


def foreign_names(code: Iterable[str]) -> set[str]:
    """Return the private names that the code only uses, or only defines. Another library must do the other half.

    This misses a library's name if the code also has a member of its own with that name.
    """
    defined, used = set(), set()
    for node in (node for text in code for node in ast.walk(ast.parse(text))):
        match node:
            case ast.ClassDef(body=body):
                defined |= {each.name for each in body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}
                defined |= {ast.unparse(each.target) for each in body if isinstance(each, ast.AnnAssign)}
                assignments = [each for each in body if isinstance(each, ast.Assign)]
                defined |= {ast.unparse(each.targets[0]) for each in assignments}
                used |= {each.value.id for each in assignments if isinstance(each.value, ast.Name)}  # an alias
            case ast.Attribute(value=ast.Name(id="self" | "cls"), ctx=ast.Store()):
                defined.add(node.attr)
            case ast.Attribute(value=ast.Call(func=ast.Name(id="super"))):
                pass  # an override isn't used just because it calls the original
            case ast.Attribute():
                used.add(node.attr)
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(value=name), *_]):
                used.add(name)
            case ast.keyword(arg=str(name)):
                used.add(name)
            case ast.ImportFrom(module=str(module)) if not module.startswith("rowlock"):
                used |= {*module.split("."), *(each.name for each in node.names)}
            case ast.Import():
                used |= {part for each in node.names for part in each.name.split(".")}
    return {name for name in defined ^ used if re.fullmatch(r"_[A-Za-z]\w*", name)}


@pytest.fixture(scope="module")
def code() -> list[str]:
    return [path.read_text() for path in SOURCE.rglob("*.py") if path != Path(internals.__file__)]


def test_the_libraries_still_have_each_name() -> None:
    assert [(owner, name) for owner, name in LISTED if not is_too_old(owner, name) and not has(owner, name)] == []


def test_a_name_that_is_gone_is_noticed() -> None:
    assert not has("psycopg:Connection", "_try")
    assert not has("psycopg:Gone", "_try_cancel")
    assert not has("asyncmy.connection:Connection", "_ssl")
    assert not has("atexit", "_run")


@pytest.mark.rest
def test_the_list_has_each_private_name_that_the_code_uses(code: list[str]) -> None:
    listed = set(re.findall(r"\w+", " ".join([*PRIVATE, *PRIVATE.values()])))  # an owner can be private, too
    assert foreign_names(code) - listed - PUBLIC == set()


def test_each_kind_of_use_is_found() -> None:
    code = """
import pool._a
from pool import _b
pool._c(); pool._d = 1; hasattr(pool, "_e"); pool.make(_i=1)
class Paced(Pool):
    def _f(self): super()._f(); self._g = self._h; self._own()
    def _own(self): ...
"""
    assert foreign_names([code]) == {"_a", "_b", "_c", "_d", "_e", "_f", "_g", "_h", "_i"}


def test_the_list_has_no_other_name(code: list[str]) -> None:
    words = set(re.findall(r"\w+", " ".join(code)))
    assert {name for _, name in LISTED} - words == set()
