"""Programs and packages that CI installs. A test that misses one is skipped, but it fails under `CI=true`."""

import importlib
import os
from types import ModuleType
from typing import NoReturn

import pytest


def skip_or_fail(reason: str) -> NoReturn:
    """Skip the test because something is missing, or fail it under CI."""
    __tracebackhide__ = True  # the summary names the caller's line
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason, allow_module_level=True)


def require_module(name: str) -> ModuleType:
    """Import and return a module. Without it, skip the test, or fail it under CI."""
    __tracebackhide__ = True
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        skip_or_fail(f"could not import {name!r}: {error}")
