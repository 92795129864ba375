"""Load the modules that are otherwise imported on first use."""

import pkgutil
from functools import cache
from importlib import import_module

_PACKAGES = ("model", "store", "worker", "admin", "features", "declare")


@cache
def load_all() -> None:
    """Import all of the core and its features.

    A process that runs jobs calls this at its start. Otherwise an upgrade of the files in place would mix two releases
    in it, and its forks would each load their own copies.
    """
    for name in _PACKAGES:
        package = import_module(f"rowlock.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
