"""Fixtures for the tests that use Rowlock from outside."""

from collections.abc import Iterator
from typing import Any

import pytest

from support.browser import browser
from support.installed import skip_or_fail


@pytest.fixture
def chromium() -> Iterator[Any]:
    try:
        with browser() as opened:
            yield opened
    except LookupError as missing:
        skip_or_fail(str(missing))
