"""Find the application that a command works on: from APP, $ROWLOCK_APP or pyproject.toml."""

from __future__ import annotations

import importlib
import inspect
import os
import sys
import tomllib
from operator import attrgetter
from pathlib import Path
from traceback import walk_tb
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from rowlock.cli.error_exit import CommandError
from rowlock.errors import ArgumentError, DeclarationError, DirectCall, RowlockError, SettingsError
from rowlock.model.helpers.validation import did_you_mean
from rowlock.model.messages.error_text import is_library
from rowlock.model.messages.masking import mask_urls
from rowlock.worker.process.signals import SIGNALS
from rowlock.worker.setup.app_reference import AppReference

if TYPE_CHECKING:
    from rowlock.app import App
    from rowlock.model.jobs.job import Job
    from rowlock.store.connections.database import Database

VARIABLE = "ROWLOCK_APP"
NEEDS_SCHEMA = "Each schema has its own ids. Add --schema NAME. For the main schema, NAME is the database's name."
_REMEDY = "for example newsroom.main:app"


class Reference(NamedTuple):
    """The name of an application, and where the name is from."""

    text: str
    origin: str

    def __str__(self) -> str:
        return f"{self.origin} {mask_urls(self.text)!r}"


class ImportFailure(CommandError):  # noqa: N818 - it is no ImportError
    """Importing the application raised an error, at `file:line` of the user's code."""

    def __init__(self, message: str, code: str, file: str, line: int) -> None:
        super().__init__(message)
        self.code = code
        self.file = file
        self.line = line


def application(argument: str | None) -> App:
    """Import the application, with the current directory on `sys.path`. Raises CommandError or RowlockError."""
    reference = _without_file_name(_chosen(argument))
    parsed = AppReference.parse(reference.text)
    if parsed is None:
        raise CommandError(
            f"{reference} isn't a valid application name. Use module:name, {_REMEDY}, or a factory with literal "
            "arguments, such as 'shop:create_app()'."
        )
    module_name, attribute, _ = parsed
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(0, here)
    module = _imported(module_name, reference)
    from rowlock.app import App

    apps = {value: name for name, value in vars(module).items() if isinstance(value, App)}
    there = " or ".join(f"{module_name}:{name}" for name in apps.values()) or f"module:name, {_REMEDY}"
    if not attribute and len(apps) == 1:
        [attribute] = apps.values()
    try:
        attrgetter(attribute)(module)
    except AttributeError:
        what = repr(attribute) if attribute else "single App" if apps else "App"
        raise CommandError(f"{reference}: the module {module_name} has no {what}. Use {there}.") from None
    try:
        found = parsed._replace(attribute=attribute).resolve(module)
    except Exception as error:
        raise _failure(error, module_name, reference) from error
    if inspect.isfunction(found):
        raise CommandError(f"{reference} is a function. To call it as a factory, write '{reference.text}()'.")
    if not isinstance(found, App):
        kind = f"{type(found).__module__}.{type(found).__qualname__}"
        raise CommandError(f"{reference} is of type {kind}, not a rowlock.App. Use {there}.")
    found._loaded_from = reference.text
    try:
        found.load()
    except Exception as error:
        raise _failure(error, module_name, reference) from error
    return found


def application_for(argument: str | None, database: str | None) -> App:
    """Import the application for a command that takes an id. Raises CommandError if the id needs its schema."""
    found = application(argument)
    if database is None and found.schemas:
        raise CommandError(NEEDS_SCHEMA)
    return found


def job_and_database(app: App, name: str, database: str | None) -> tuple[Job[Any, Any], Database]:
    """Return a declared job, and the database or schema of `--database`. Raises CommandError unless they match."""
    from rowlock.store.connections.registry import pick

    if (job := app.declared_jobs.get(name)) is None:
        raise CommandError(f"The application has no job {name!r}{did_you_mean(name, app.declared_jobs)}.")
    db = pick(app.databases, database or job.database)
    if db.declared_name != job.database:
        raise CommandError(
            f"Job {name!r} is in database {job.database!r}, not {db.name!r}. Pass --database {job.database}."
        )
    return job, db


def program_of(app: App) -> str:
    """Return how hints name the command line of this application."""
    return next((db.program for db in app.databases.values()), "rowlock")


def _chosen(argument: str | None) -> Reference:
    if argument is not None:
        return Reference(argument, "APP")
    if named := os.environ.get(VARIABLE):
        return Reference(named, f"${VARIABLE}")
    return _of_pyproject(Path("pyproject.toml"))


def _without_file_name(reference: Reference) -> Reference:
    """Turn `shop/main.py:app` into `shop.main:app`, if that file exists."""
    module, colon, rest = reference.text.partition(":")
    if not module.endswith(".py") or not Path(module).is_file():
        return reference
    parts = Path(relative(module)).with_suffix("").parts
    name = ".".join(parts).removesuffix(".__init__")
    return reference._replace(text=f"{name}{colon}{rest}") if all(map(str.isidentifier, parts)) else reference


def _of_pyproject(path: Path) -> Reference:
    django = "In a Django project, use `python manage.py rowlock …`. " if Path("manage.py").exists() else ""
    nothing = CommandError(
        f'No application was specified. {django}Pass APP, {_REMEDY}, or set ${VARIABLE}, or add app = "…" under '
        f"[tool.rowlock] in {Path.cwd() / 'pyproject.toml'}."
    )
    try:
        read: dict[str, Any] = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise nothing from None
    except (OSError, ValueError) as error:
        raise CommandError(f"{path} can't be read: {error}. Fix it, or pass APP, {_REMEDY}.") from None
    named: object = read
    for key in ("tool", "rowlock", "app"):
        named = cast("dict[str, object]", named).get(key) if isinstance(named, dict) else None
    if named is None:
        raise nothing
    if not isinstance(named, str):
        raise CommandError(f"{path}: `app` under [tool.rowlock] isn't a string. Use module:name, {_REMEDY}.")
    return Reference(named, "[tool.rowlock] app")


def _imported(name: str, reference: Reference) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        # Distinguish a missing module or parent package from a failed import inside the module.
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise _failure(error, name, reference) from error
        raise CommandError(
            f"{reference}: there is no module {error.name!r} in {Path.cwd()} or on the Python path. Check the "
            "spelling, and the directory in which you run the command."
        ) from None
    except SystemExit as error:
        if SIGNALS.received:
            raise
        raise _failure(error, name, reference) from error
    except Exception as error:
        raise _failure(error, name, reference) from error


def _failure(error: BaseException, name: str, reference: Reference) -> ImportFailure:
    file, line = _error_location(error)
    if isinstance(error, RowlockError):
        return ImportFailure(str(error), _finding_code(error), file, line)
    # The module is the developer's own, so the error's text is shown. Only a password in a URL is masked.
    text = " ".join(mask_urls(str(error)).split())[:300]
    why = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return ImportFailure(f"{reference}: importing {name} failed: {why} ({relative(file)}:{line})", "import", file, line)


def _finding_code(error: RowlockError) -> str:
    if isinstance(error, SettingsError):
        return "settings"
    return "declaration" if isinstance(error, (DeclarationError, ArgumentError, DirectCall)) else "import"


def _error_location(error: BaseException) -> tuple[str, int]:
    """Return the error's innermost source location in user code, or else in an installed package."""
    if isinstance(error, SyntaxError) and error.filename:
        return error.filename, error.lineno or 1
    steps = [(frame.f_code.co_filename, line) for frame, line in walk_tb(error.__traceback__)]
    steps = [step for step in steps if not step[0].startswith((str(Path(__file__).parents[1]), "<"))]
    own = [step for step in steps if not is_library(step[0])]
    return (own or steps or [("?", 1)])[-1]


def relative(file: str) -> str:
    """Return a file's path relative to the current directory, if the file is below it."""
    path = Path(file)
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else file
