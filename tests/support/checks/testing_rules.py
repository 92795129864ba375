"""Checks of docs/reference/testing-rules.md."""

import subprocess
import sys
from pathlib import Path
from typing import Any

_TESTS = """
from datetime import timedelta

import pytest
import time_machine
from rowlock.testing import TestApp
from shop import app, remind
from test_time import now

def test_with_time_machine():
    with time_machine.travel("2027-03-01", tick=False) as time, TestApp(app, now=now) as t:
        remind.using(run_at=now() + timedelta(hours=1)).enqueue(7)
        assert t.drain() == 0
        time.shift(timedelta(hours=1))
        assert t.drain() == 1

@pytest.mark.rowlock(now=now)
def test_with_the_marker(rowlock_test):
    remind.using(run_at=now() + timedelta(hours=1)).enqueue(7)
    assert rowlock_test.drain() == 0
    rowlock_test.advance(hours=1)
    assert rowlock_test.drain() == 1
"""


def time_machine_and_the_marker_work_too(_page: Any) -> None:
    Path("test_others.py").write_text(_TESTS)
    subprocess.run([sys.executable, "-m", "pytest", "-q", "-o", "rowlock_app=shop:app", "test_others.py"], check=True)
