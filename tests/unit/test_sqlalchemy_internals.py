"""The private names of SQLAlchemy that Rowlock uses. Any release may change them, so this file lists them all."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from pathlib import Path

import pytest

import rowlock

SOURCE = Path(rowlock.__file__).parent

# Each name, with the class or module that defines it or whose code sets it.
PRIVATE = [
    ("_has_events", "engine.Connection"),  # direct.py: whether a statement has listeners
    ("_has_events", "engine.Engine"),
    ("_handle_dbapi_exception", "engine.Connection"),  # direct.py: raises what SQLAlchemy would raise
    ("_cursor", "connectors.asyncio.AsyncAdapt_dbapi_cursor"),  # direct.py: the next result set, on 2.0
    ("_rows", "connectors.asyncio.AsyncAdapt_dbapi_cursor"),
    ("_async_soft_close", "connectors.asyncio.AsyncAdapt_dbapi_cursor"),  # bridge.py implements it
    ("await_only", "util"),  # the module is private; it runs sync code on async drivers
    ("greenlet_spawn", "util"),
    ("_reset_on_return", "pool.Pool"),  # engines.py: a copy of the application's pool
    ("_creator", "pool.Pool"),  # engines.py: a deadline for the login
    ("_invoke_creator", "pool.Pool"),
    *((name, "pool.Pool") for name in ("_dialect", "_recycle", "_pre_ping")),  # engines.py copies them
    # pool.py: the methods of a subclass
    *((name, "pool.Pool") for name in ("_do_get", "_do_return_conn", "_create_connection", "_invalidate")),
    ("_connection_record", "pool.base._ConnectionFairy"),  # worker_connections.py: checks the kept connection
    ("_EventKey", "event.registry"),  # connection_events.py
    ("_use_schema_map", "schema.SchemaItem"),  # store/schema.py: exempts tables from `schema_translate_map`
    # store/dialects/postgresql/session.py: no prepared statements behind a pooler
    ("_prepared_statement_cache", "dialects.postgresql.asyncpg.AsyncAdapt_asyncpg_connection"),
    ("_prepared_statement_name_func", "dialects.postgresql.asyncpg.AsyncAdapt_asyncpg_connection"),
    ("_close_impl", "orm.Session"),  # side_writes.py: sees the changes that closing drops
    ("_merge", "orm.Session"),  # handler_transaction.py: sees each merged object
    ("_sa_class_manager", "orm.base"),  # model/payload/model_id.py: recognizes a mapped class
]
ADDED_LATER = {"_async_soft_close": (2, 0, 44)}
NOT_PRIVATE = {"_asdict", "_replace", "_fields", "_make", "_mapping"}  # of named tuples and rows


@pytest.mark.parametrize(("name", "owner"), PRIVATE)
def test_sqlalchemy_still_has_the_name(name: str, owner: str) -> None:
    version = tuple(map(int, re.findall(r"\d+", pkgutil.resolve_name("sqlalchemy:__version__"))))
    if version < ADDED_LATER.get(name, ()):
        pytest.skip(f"this SQLAlchemy doesn't need {name} yet")
    found = pkgutil.resolve_name(f"sqlalchemy.{owner}")
    assert hasattr(found, name) or re.search(rf'self\.{name}\b|"{name}"', inspect.getsource(found))


def test_the_list_has_each_private_name_that_the_store_uses() -> None:
    """Compare with the words of SQLAlchemy's source, because the store uses private names of the drivers, too."""
    used, own = set(), set()
    for path in (SOURCE / "store").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                own.add(node.name)
            elif isinstance(node, ast.Attribute) and re.match(r"_[A-Za-z]", node.attr):
                (own if getattr(node.value, "id", "") in {"self", "cls"} else used).add(node.attr)
    unlisted = used - own - NOT_PRIVATE - {name for name, _ in PRIVATE}
    folder = Path(pkgutil.resolve_name("sqlalchemy:__file__")).parent
    theirs = "".join(path.read_text() for path in folder.rglob("*.py") if "testing" not in path.parts)
    assert not {name for name in unlisted if re.search(rf"(def |class |self\.){name}\b", theirs)}
