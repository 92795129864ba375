"""The test case of the tests for steps."""

from collections.abc import Callable, Iterator
from datetime import date
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Dead, JobGroup
from rowlock.testing import TestApp

DAY = date(2027, 1, 1)
only_logic = pytest.mark.databases("sqlite", reason="U1: this doesn't depend on the database")
plays_operator = pytest.mark.filterwarnings("ignore:Job .* made a change .* outside of a step:RuntimeWarning")
"""For a test whose handler sends somebody else's cancel or signal, so that it arrives at an exact moment."""


class Shop:
    """A test case, with a child job and functions that note their calls."""

    def __init__(self, t: TestApp, engine: sa.Engine) -> None:
        self.t, self.engine = t, engine
        self.calls: list[Any] = []
        self.broken: set[int] = set()

        @self.job(keep_result="1s")
        def day(n: int) -> date:
            if n in self.broken:
                raise Dead("no")
            self.calls.append(n)
            return date(2027, 1, n)

        self.day = day

    def job(self, **options: Any) -> Callable[[Any], Any]:
        defaults = {"max_attempts": 2, "timeout": 30}
        return lambda handler: self.t.app.job(**{"name": handler.__name__, **defaults, **options})(handler)

    def note(self, what: str) -> date:
        self.calls.append(what)
        return DAY

    def fail(self, what: str) -> None:
        self.calls.append(what)
        raise OSError

    def run(self, id: int, rounds: int = 1) -> str:
        for _ in range(rounds):
            self.t.advance(minutes=10)
            self.t.drain()
        return self.t.jobs.get(id).state

    def count(self, rows: str) -> int:
        with self.engine.connect() as conn:
            return conn.exec_driver_sql(f"SELECT count(*) FROM {rows}").scalar_one()

    def execute(self, statement: str) -> None:
        with self.engine.begin() as conn:
            conn.exec_driver_sql(statement)


def open_shop(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[Shop]:
    with TestApp(app_factory(JobGroup()), engine=engine, allow_failures=True) as t:
        yield Shop(t, engine)
