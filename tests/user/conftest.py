"""Fixtures for the tests that use Rowlock from outside."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

from support.browser import browser


@pytest.fixture
def chromium() -> Iterator[Any]:
    try:
        with browser() as opened:
            yield opened
    except LookupError as missing:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(str(missing))
