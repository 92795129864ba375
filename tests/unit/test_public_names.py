"""The package's public names are imported lazily, and are the same at runtime as for a type checker."""

import ast
import difflib
import inspect
import pydoc
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rowlock
from rowlock import App, Context, JobGroup, adapters, otel, sentry, testing, types
from rowlock.celery.internals import INTERNALS
from rowlock.flask import Rowlock
from rowlock.model.attempts.context import ProcessContext
from rowlock.worker.process.signals import Signals
from support import api

ROOT = Path(__file__).parents[2]
HINTS = {
    "rowlock.App": {"task", "actor", "enqueue", "send_task"},
    "rowlock.JobGroup": {"task", "actor"},
    "rowlock.Job": {"delay", "send", "apply_async", "defer", "defer_async"},
    "rowlock.flask.Rowlock": {"task", "actor", "enqueue", "send_task"},
}
"""Other libraries' words. These methods only raise an error that names Rowlock's."""


def test_the_interface_is_that_of_the_snapshot() -> None:
    stored = api.SNAPSHOT.read_text(encoding="utf-8")
    changes = "\n".join(difflib.unified_diff(stored.splitlines(), api.described().splitlines(), lineterm=""))
    assert not changes, f"The interface has changed. If you meant that, run `make api`.\n{changes}"


def test_a_member_without_an_underscore_is_in_the_reference() -> None:
    listed = api.reference()
    app = App("sqlite:///unused.db", max_attempts=1, timeout=1)
    instances = {type(each): each for each in (app, JobGroup(), app.declare("job"))}
    for path, cls in api.public().items():
        if not inspect.isclass(cls):
            continue
        owners = [each for each in cls.__mro__ if each.__module__.startswith("rowlock.")]
        foreign = {name for each in cls.__mro__ if each not in owners for name in dir(each)}
        found = {name for name in dir(instances.get(cls, cls)) if name[0] != "_"} - HINTS.get(path, set())
        members = api.members(cls).keys() - {"__init__"}
        assert found - foreign <= members, path
        assert set(listed.get(path) or members) == members, path  # without a list, the reference shows all


def test_the_reference_hides_only_names_with_an_underscore() -> None:
    files = [ROOT / "mkdocs.yml", *ROOT.glob("docs/reference/api/*.md")]
    filters = [line for file in files for line in re.findall(r"filters:.*", file.read_text(encoding="utf-8"))]
    assert filters == ['filters: ["!^_"]']


def test_a_context_in_a_handler_process_has_no_more_public_members() -> None:
    assert [name for name in set(dir(ProcessContext)) - set(dir(Context)) if name[0] != "_"] == []


def test_an_operator_method_is_async_only_to_join_a_transaction_or_for_a_web_request() -> None:
    app = App("sqlite:///unused.db")
    reads = {
        f"{owner}.{name}"
        for owner in ("jobs", "queues", "limits", "workers", "audit", "retention", "schedules", "steps", "batches")
        for name, method in inspect.getmembers(getattr(app, owner), inspect.iscoroutinefunction)
        if name[0] != "_" and "connection" not in inspect.signature(method).parameters
    }
    assert reads == {"jobs.aget", "jobs.alist", "schedules.aget", "schedules.alist", "steps.aget", "batches.aget"}


def test_the_celery_adapter_uses_only_public_names() -> None:
    # contract: Y6
    public_modules = ("rowlock", "rowlock.adapters", "rowlock.django", "rowlock.errors", "rowlock.types")
    of_others = {name for names in INTERNALS.values() for name in names.split()}
    of_others |= {"_exit", "_getframe", "_replace"}  # the standard library's
    nodes = [
        node for path in (ROOT / "src/rowlock/celery").glob("*.py") for node in ast.walk(ast.parse(path.read_bytes()))
    ]
    imported = {each.name for node in nodes if isinstance(node, ast.Import) for each in node.names}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            imported |= {f"{node.module}.{each.name}" for each in node.names}
    allowed = {*public_modules, *(f"rowlock.errors.{name}" for name in vars(rowlock.errors))}
    allowed |= {f"{module.__name__}.{name}" for module in (rowlock, adapters, types) for name in module.__all__}
    assert {name for name in imported if re.match(r"rowlock\b(?!\.celery\b)", name)} <= allowed
    private = {
        node.attr
        for node in nodes
        if isinstance(node, ast.Attribute) and re.match(r"_[a-z]", node.attr) and ast.unparse(node.value) != "self"
    }
    assert private <= {*of_others, "_app", "_connect"}  # the last two are the adapter's own


def test_help_shows_the_methods_that_declare() -> None:
    text = pydoc.plain(pydoc.render_doc(App))
    for name in ("job", "declare", "subscribe", "queue", "limit", "on", "middleware", "lifecycle"):
        assert re.search(rf" {name}\([\s|]*self", text), name


def test_the_version_is_that_of_the_project() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert rowlock.__version__ == project["version"]


def test_the_reference_has_every_name_of_the_package() -> None:
    assert {f"rowlock.{name}" for name in rowlock.__all__} <= api.reference().keys()
    assert {f"rowlock.types.{name}" for name in types.__all__} <= api.reference().keys()


def test_every_class_and_function_of_the_reference_has_a_docstring() -> None:
    definitions = {
        path: each for path, each in api.public().items() if inspect.isclass(each) or inspect.isfunction(each)
    }
    assert len(definitions) > 100
    assert [path for path, each in definitions.items() if not api.docstring_of(each)] == []


def test_every_member_has_text_unless_its_name_says_it_all() -> None:
    classes = {path: each for path, each in api.public().items() if inspect.isclass(each)}
    bare = [f"{path}.{name}" for path, cls in classes.items() for name in sorted(api.members_without_text(cls))]
    assert bare == []


def documented() -> Iterator[tuple[Any, str]]:
    """Yield each function of the reference with its docstring. An async form also gets that of its sync form."""
    values = [getattr(module, name) for module in (rowlock, types, testing, adapters) for name in module.__all__]
    for value in (*values, Rowlock, otel.instrument, sentry.instrument):
        if inspect.isfunction(value):
            yield value, value.__doc__ or ""
            continue
        if not inspect.isclass(value):
            continue
        for name, method in inspect.getmembers(value, inspect.isroutine):
            if not callable(method):  # a cached property
                continue
            if not (getattr(method, "__module__", None) or "").startswith("rowlock"):
                continue
            if name == "__init__":
                if not api.is_made_by_rowlock(value) and method.__code__.co_filename.endswith(".py"):
                    yield method, value.__doc__
            elif name in api.members(value):
                text = method.__doc__ or ""
                yield method, text + getattr(value, name[1:]).__doc__ if f"`{name[1:]}`" in text else text


@pytest.mark.rest
def test_every_public_function_names_each_parameter() -> None:
    functions = list(documented())
    assert len(functions) > 150
    assert [function.__qualname__ for function, text in functions if not text] == []
    unnamed = [
        f"{function.__qualname__}({name})"
        for function, text in functions
        for name in inspect.signature(function).parameters
        # `**misplaced` only explains a mistake.
        if name not in ("self", "misplaced") and name[0] != "_" and not re.search(rf"`\**{name}\b|\b{name}:", text)
    ]
    assert not unnamed, " ".join(unnamed)


def test_every_public_name_is_there_and_is_what_a_type_checker_sees() -> None:
    tree = ast.parse(Path(rowlock.__file__).read_text(encoding="utf-8"))
    typed = {name.name for node in tree.body if isinstance(node, ast.ImportFrom) for name in node.names}
    typed -= {"errors", "types"}
    assert len(typed) <= 40
    assert set(rowlock.__all__) == typed
    for name in rowlock.__all__:
        assert getattr(rowlock, name).__name__ == name
    assert set(rowlock.__all__) <= set(dir(rowlock))


def test_a_star_import_has_the_public_names() -> None:
    names: dict[str, object] = {}
    exec("from rowlock import *", names)
    assert set(rowlock.__all__) <= set(names)


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'rowlock' has no attribute 'Nothing'"):
        _ = rowlock.Nothing


def test_importing_the_package_imports_nothing_else() -> None:
    code = (
        "import sys, rowlock; print(sorted(name for name in sys.modules if name.startswith(('rowlock', 'sqlalchemy'))))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "['rowlock']"


def test_a_signal_whose_exit_was_swallowed_stops_the_worker_when_it_begins() -> None:
    # contract: M6
    class Loop:
        def call_soon(self, call: object) -> None:
            called.append(call)

    called: list[object] = []
    signals = Signals()
    with pytest.raises(SystemExit):
        signals._handle(15, None)
    signals.attach(Loop(), lambda: called.append("gate"), lambda: None)  # type: ignore[arg-type]
    assert called[0] == "gate"
    assert len(called) == 2
