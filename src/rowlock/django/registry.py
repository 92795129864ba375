"""The tasks of this process by name. A name from the database is only looked up here, and never imported."""

import pkgutil
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import module_has_submodule

from rowlock.django.config import get_config
lazy from rowlock.model.helpers.lazy_objects import has_type
lazy from rowlock.model.messages.error_text import is_library

tasks: dict[str, Any] = {}
"""Each task as it was declared, before any `using`."""
_loaded_by_setup: set[str] = set()
is_discovering = ContextVar("rowlock_is_discovering", default=False)
"""Whether `discover` is importing the module that runs now."""


def register(task: Any) -> None:
    """Remember a task. Raises `InvalidTask` if its function is a task with other options already."""
    name = task.module_path
    known = tasks.setdefault(name, task)
    if known.func is not task.func:  # its module was reloaded
        tasks[name] = task
    elif getattr(known, "options", {}) != getattr(task, "options", {}):
        raise InvalidTask(f"{name} is already a task with other options. Write a second function for the new options.")
    if not apps.ready:
        _loaded_by_setup.add(name)


@cache
def discover() -> dict[str, str]:
    """Import the `tasks` module of each app, and the modules of `IMPORTS`. Packages are imported at every depth.

    Return the third-party modules that were skipped, each with its error. Many apps ship a `tasks` module that needs
    another queue, such as Celery, which may be missing, a different version or not configured.

    Raises ImportError and `ImproperlyConfigured` for the project's own modules, and `InvalidTask` for any.
    """
    skipped: dict[str, str] = {}

    def load(name: str, is_optional: bool) -> None:
        try:
            module = import_module(name)
        except InvalidTask as error:
            raise InvalidTask(f"A task in {name} is invalid: {error}") from error
        except (ImportError, ImproperlyConfigured) as error:
            if not is_optional:
                raise
            skipped[name] = str(error)
            return
        _register_all(module)
        for each in _submodules(module):
            load(f"{name}.{each}", is_optional)

    with is_discovering.set(True):
        for root, is_optional in _roots():
            load(root, is_optional)
    return skipped


def is_discoverable(task: Any) -> bool:
    """Return whether a worker is known to import the task."""
    module = task.func.__module__
    roots = [name for name, _ in _roots()]
    below = [module.removeprefix(root).split(".")[1:] for root in roots if f"{module}.".startswith(f"{root}.")]
    if task.module_path in _loaded_by_setup or any(all(map(_can_have_tasks, names)) for names in below):
        return True
    imported = {id(value) for name in roots if name in sys.modules for value in list(vars(sys.modules[name]).values())}
    return id(task) in imported or id(sys.modules.get(module)) in imported


def _roots() -> Iterator[tuple[str, bool]]:
    for config in apps.get_app_configs():
        if module_has_submodule(config.module, "tasks"):
            yield f"{config.name}.tasks", is_library(config.path)
    for name in get_config().options.get("IMPORTS", ()):
        yield name, False


def _submodules(module: ModuleType) -> list[str]:
    """Return the names of a package's modules and subpackages, also of those without `__init__.py`."""
    paths = list(getattr(module, "__path__", ()))
    names = {each.name for each in pkgutil.iter_modules(paths)}
    names |= {each.name for path in paths for each in Path(path).glob("*/") if any(each.glob("**/*.py"))}
    return sorted(filter(_can_have_tasks, names))


def _can_have_tasks(name: str) -> bool:
    return name.isidentifier() and name != "migrations" and not name.startswith(("test_", "tests", "conftest", "__"))


def _register_all(module: ModuleType) -> None:
    """Remember other backends' tasks too, because `using(backend=…)` can send them to Rowlock."""
    for value in list(vars(module).values()):
        if has_type(value, Task):
            tasks.setdefault(value.module_path, value)
