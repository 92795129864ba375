"""Describe Rowlock's interface as text. `make api` writes it to `SNAPSHOT`, and a test compares the two.

The names come from the API reference. Signatures are read from the source, because `inspect` and `typing` print
annotations differently in each version of Python and of a dependency.
"""

import ast
import functools
import inspect
import itertools
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import sqlalchemy as sa
from msgspec import inspect as schema

from rowlock import App, Context, Job, QueueTable, django, types
from rowlock.cli.root import command
from rowlock.django import config
from rowlock.features.schedules.schedule import schedule_of
from rowlock.model.attempts.settlement import Phase
from rowlock.model.settings.settings import _Sections
from rowlock.store.connections.database import Database
from rowlock.store.schema import job as job_table
from rowlock.testing import EnqueuedJob
from rowlock.worker.monitoring.events import EVENTS
from rowlock.worker.process.endpoint.backlog import Backlog

ROOT = Path(__file__).parents[2]
SNAPSHOT = ROOT / "tests/unit/public_api.txt"
HEADER = """\
Rowlock's interface. `make api` writes this file, and test_public_names.py fails if it is out of date.
A changed or removed line breaks programs, unless docs/is-it-for-me/stability.md calls that part provisional."""

PLAIN_FIELDS = {"id", "name", "database", "queue", "table"}
"""The fields whose name says it all."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def reference() -> dict[str, list[str] | None]:
    """Return the path of each `:::` entry of the API reference, with its `members` if it lists them.

    A member with an entry of its own, such as `rowlock.App.schedule`, counts among the `members` of its class.
    """
    text = "".join(page.read_text(encoding="utf-8") for page in sorted(ROOT.glob("docs/reference/api/*.md")))
    entries = {}
    for path, options in re.findall(r"^::: (\S+)\n((?: .*\n)*)", text, re.MULTILINE):
        listed = re.search(r"members:\s*\[(.*?)\]", options, re.DOTALL)
        entries[path] = re.findall(r"\w+", listed[1]) if listed else None
    for path in list(entries):
        owner, _, member = path.rpartition(".")
        if entries.get(owner):
            entries[owner].append(member)
            del entries[path]
    return entries


def public() -> dict[str, Any]:
    """Return everything that the API reference shows, by its path."""
    found = {}
    for path in reference():
        if inspect.ismodule(value := pkgutil.resolve_name(path)):
            own = [name for name, each in vars(value).items() if getattr(each, "__module__", None) == path]
            found |= {f"{path}.{name}": getattr(value, name) for name in getattr(value, "__all__", own)}
        else:
            found[path] = value
    return dict(sorted(found.items()))


# --- Python ---------------------------------------------------------------------------------------------------


@functools.cache
def _definitions(module: str) -> dict[str, Any]:
    """Return the classes and functions at the top level of a module, also those inside an `if`."""
    body = ast.parse(Path(inspect.getfile(sys.modules[module])).read_bytes()).body
    nodes = [each for node in body for each in (node.body + node.orelse if isinstance(node, ast.If) else [node])]
    return {node.name: node for node in nodes if isinstance(node, ast.ClassDef | Function)}


def _node(value: Any) -> Any:
    return _definitions(value.__module__)[value.__name__]


def _evaluated(node: ast.expr, module: str) -> Any:
    return eval(ast.unparse(node), dict(vars(sys.modules[module])))


def _default(node: ast.expr, module: str) -> ast.expr:
    """Replace the name of a constant with its value, so that a change of the value shows."""
    if isinstance(node, ast.Name) and isinstance(value := _evaluated(node, module), int | float | str | timedelta):
        return ast.parse(repr(value), mode="eval").body
    return node


def _signature(node: Function, module: str) -> str:
    args = node.args
    args.defaults = [_default(each, module) for each in args.defaults]
    args.kw_defaults = [each and _default(each, module) for each in args.kw_defaults]
    decorators = [ast.unparse(each) for each in node.decorator_list]
    returns = ast.unparse(node.returns) if node.returns else "Any"
    if "property" in decorators or "cached_property" in decorators:
        return f"{node.name}: {returns}"
    prefix = "".join(f"@{each} " for each in decorators if each.endswith(("method", "contextmanager", "overload")))
    prefix += "async " * isinstance(node, ast.AsyncFunctionDef)
    return f"{prefix}def {node.name}({ast.unparse(args)}) -> {returns}"


def _lineage(cls: type) -> list[type]:
    """Return Rowlock's classes among `cls` and its bases. The bases of a TypedDict are known only to the source."""
    bases = [_evaluated(each, cls.__module__) for each in _node(cls).bases]
    bases = [get_origin(each) or each for each in bases]
    return [cls, *(each for base in bases if base.__module__.startswith("rowlock.") for each in _lineage(base))]


def _declared(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each member in the body of a class, and of each attribute that it assigns."""
    body, module = _node(cls).body, cls.__module__
    for node in body:  # hints under `if not TYPE_CHECKING` are left out
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name, _signature(node, module)
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                yield name, ast.unparse(node)
    in_body = {getattr(getattr(node, "target", None), "id", None) for node in body}
    for node in ast.walk(_node(cls)):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()) if name not in in_body:
                yield name, name


def members(cls: type) -> dict[str, list[str]]:
    """Return the lines for the constructor and for each member without an underscore, also the inherited ones."""
    found: dict[str, list[str]] = {}
    for owner in _lineage(cls):
        own: dict[str, list[str]] = {}
        for name, text in _declared(owner):
            if (name == "__init__" or name[0] != "_") and text not in own.setdefault(name, []):
                own[name].append(text)
        found = own | found
    # Fields keep their order, because a constructor or a tuple depends on it.
    is_ordered = hasattr(cls, "__match_args__")
    order = [name for owner in reversed(_lineage(cls)) for name, _ in _declared(owner)] if is_ordered else []
    return dict(sorted(found.items(), key=lambda item: (order.index(item[0]) if is_ordered else 0, item[0])))


def _docstrings(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the docstring of each member that has one. That of a field is the string below it."""
    for node in ast.walk(_node(cls)):
        if isinstance(node, Function) and (text := ast.get_docstring(node)):
            yield node.name, text
        if isinstance(node, ast.ClassDef | Function):
            for above, below in itertools.pairwise(node.body):
                match above, below:
                    case ast.AnnAssign(target=name) | ast.Assign(targets=[name]), ast.Expr(ast.Constant(str(text))):
                        yield ast.unparse(name).removeprefix("self."), text


def docstring_of(value: Any) -> str | None:
    """Return the docstring in the source of a class or a function. A dataclass makes up a `__doc__` if it has none."""
    return ast.get_docstring(_node(value))


def members_without_text(cls: type) -> set[str]:
    """Return the members that lack a docstring. A field needs none if it is plain, or its class's text names it."""
    described = {name for owner in _lineage(cls) for name, _ in _docstrings(owner)}
    functions = {node.name for owner in _lineage(cls) for node in _node(owner).body if isinstance(node, Function)}
    text = "\n".join(docstring_of(owner) or "" for owner in _lineage(cls))
    named = {*re.findall(r"`(\w+)`", text), *re.findall(r"^    (\w+): ", text, re.MULTILINE)}
    return members(cls).keys() - {"__init__"} - described - ((named | PLAIN_FIELDS) - functions)


def is_made_by_rowlock(cls: type) -> bool:
    """Return whether programs only receive instances of this class. Its constructor isn't public then."""
    return cls in (Context, Job, EnqueuedJob) or cls.__name__ in types.__all__


def _python() -> Iterator[str]:
    everything = public()
    classes = {each for each in everything.values() if inspect.isclass(each)}
    for path, value in everything.items():
        if inspect.isclass(value):
            bases = [
                each.__name__
                for each in value.__mro__[1:]
                if each in classes or (each.__module__ == "builtins" and each not in (object, BaseException))
            ]
            yield f"\nclass {path}({', '.join(bases)})".removesuffix("()")
            inherited = [members(base) for base in value.__mro__[1:] if base in classes]
            for name, lines in members(value).items():
                if name == "__init__" and is_made_by_rowlock(value):
                    continue
                if all(each.get(name) != lines for each in inherited):
                    yield from (f"    {line}" for line in lines)
        elif inspect.isfunction(value):
            yield "\n" + _signature(_node(value), value.__module__).replace("def ", f"def {path.rpartition('.')[0]}.")
        else:
            yield f"\n{path} = {value!r}" if isinstance(value, str) else f"\n{path}"


# --- settings, commands and metrics ---------------------------------------------------------------------------


def _values(kind: Any) -> str:
    match kind:
        case schema.UnionType(types=kinds):
            return " | ".join(_values(each) for each in kinds if not isinstance(each, schema.NoneType))
        case schema.IntType(ge=low, le=high):
            return f"{low}..{high}"
        case schema.LiteralType(values=values):
            return " | ".join(sorted(map(repr, values)))
        case schema.DictType(value_type=value):
            return f"mapping to {_values(value)}"
        case schema.VarTupleType(item_type=item):
            return f"list of {_values(item)}"
        case schema.CustomType(cls=cls) | schema.StructType(cls=cls) | schema.DataclassType(cls=cls):
            return cls.__name__
    return type(kind).__name__.removesuffix("Type").lower()


def _settings(section: Any, above: str = "") -> Iterator[str]:
    for field in section.fields:
        if isinstance(field.type, schema.StructType):
            yield from _settings(field.type, f"{above}{field.name}.")
        elif isinstance(getattr(field.type, "value_type", None), schema.StructType):
            yield from _settings(field.type.value_type, f"{above}{field.name}.<name>.")
        else:
            default = f" = {field.default!r}" if isinstance(field.default, int | str) else ""
            yield f"{above}{field.name}: {_values(field.type)}{default}"


def _parameter(param: Any, callback: Any) -> str:
    # Choices and bounds come from the annotation, because each version of Typer keeps them elsewhere.
    kind, info = get_args(inspect.signature(callback, eval_str=True).parameters[param.name].annotation)
    choices = [word for each in (kind, *get_args(kind)) if get_origin(each) is Literal for word in get_args(each)]
    is_argument = param.param_type_name == "argument"
    text = (param.metavar or param.name.upper()) if is_argument else ", ".join(param.opts + param.secondary_opts)
    if not is_argument and not param.is_flag:
        text += " " + ("|".join(choices) or "VALUE")
    if info.min is not None:
        text += f" {info.min}..{info.max or ''}"
    if param.multiple or param.nargs == -1:
        text += " ..."
    if param.required:
        return f"{text} (required)"
    has_default = param.default is True or type(param.default) in (int, float, str)
    return f"{text} = {param.default!r}" if has_default else text


def _commands(group: Any, path: str) -> Iterator[str]:
    yield f"\n{path}"
    params = [each for each in group.params if not each.name.endswith("_completion")]  # those are Typer's
    yield from (f"    {_parameter(each, group.callback)}" for each in params if each.param_type_name == "argument")
    yield from sorted(
        f"    {_parameter(each, group.callback)}" for each in params if each.param_type_name != "argument"
    )
    for name, each in sorted(getattr(group, "commands", {}).items()):
        yield from _commands(each, f"{path} {name}")


def _defaults() -> Iterator[str]:
    """Yield the value of each option that a declaration leaves out. Signatures hide these behind `**options`."""
    table = QueueTable(sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True)), id="id")
    with closing(App("sqlite:///unused.db", settings={})) as app:
        job, subscription = app.declare("job", max_attempts=1, timeout=1), app.subscribe(table)(_handler)
    schedule = schedule_of("@daily", {}, where="schedule")
    for label, value, options in (
        (
            "job",
            job,
            types.DeclareOptions.__annotations__.keys() - {"max_attempts", "timeout", "accepts", "lock"},
        ),
        ("subscription", subscription, types.SubscribeOptions.__annotations__),
        ("schedule", schedule, types.ScheduleOptions.__annotations__),
    ):
        yield from (f"{label}: {name} = {getattr(value, name)!r}" for name in sorted(options))
    yield f"job: lock = {job._definition.lock_template!r}"
    yield f"Django: MAX_ATTEMPTS = {config.DEFAULT_MAX_ATTEMPTS}"
    yield f"Django: TIMEOUT = {config.DEFAULT_TIMEOUT_S}"


def _handler() -> None: ...


def _metrics() -> list[str]:
    with closing(App("sqlite:///unused.db", settings={})) as app:
        every = [*app.metrics().values(), *Backlog(app)._check_metrics({}), *Backlog(app)._count_metrics({})]
    return sorted(f"{each.name}({', '.join(each.labels)}): {each.kind}" for each in every)


def _outside_the_reference() -> Iterator[str]:
    """Yield the public names that the reference describes only in words."""
    yield from (f"rowlock.django.{name}" for name in ("app", "Backend") if name in django.__all__)
    urls = ast.parse((ROOT / "src/rowlock/django/urls.py").read_bytes())  # an import would need Django's settings
    yield from (f"rowlock.django.urls: {ast.unparse(each)}" for each in urls.body if isinstance(each, ast.Assign))
    yield from (f"app.databases[name]: {line}" for line in members(Database)["engine"])


def _columns() -> Iterator[str]:
    """Yield the columns of `rowlock_job` that the reference lets people read, with their types."""
    page = (ROOT / "docs/reference/tables.md").read_text(encoding="utf-8")
    dialect = sa.make_url("postgresql://").get_dialect()()
    for name in re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE):
        column = job_table.c[name]
        yield f"{name}: {column.type.compile(dialect)}" + ("" if column.nullable else ", NOT NULL")


def _exit_codes() -> Iterator[str]:
    """Yield the exit codes that the reference promises. The tests of each command prove them."""
    page = (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8")
    for name, code, when in re.findall(r"^\| `?(.+?)`? \| (\d+) \| (.+) \|$", page, re.MULTILINE):
        yield f"{name}: {code} if {when}"


def described() -> str:
    """Return the text of the snapshot."""
    sections = {
        "Python": _python(),
        "Other names": ["", *_outside_the_reference()],
        "Defaults of options": ["", *_defaults()],
        "Events of app.on": ["", *sorted(EVENTS)],
        "Settings": ["", *sorted(_settings(schema.type_info(_Sections)))],
        "OPTIONS of Django's backend": ["", *(f"{name}: {kind}" for name, (_, kind) in sorted(config._TYPES.items()))],
        "Commands": _commands(command, "rowlock"),
        "Exit codes": ["", *_exit_codes()],
        "Metrics": ["", *_metrics(), f"rowlock_jobs: state of pending jobs = {' | '.join(Phase)}"],
        "Readable columns of rowlock_job (types as in PostgreSQL)": ["", *_columns()],
    }
    return "\n".join([HEADER, *(line for title, lines in sections.items() for line in (f"\n# {title}", *lines)), ""])


if __name__ == "__main__":
    SNAPSHOT.write_text(described(), encoding="utf-8")
