"""Random programs keep the docs' promises; see tests/programs/__init__.py."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from programs.drawing import draw
from programs.report import Report
from programs.runner import run
from support.databases import Database
from support.suites import SERVERS

Check = Callable[[range], Report]


@pytest.fixture
def check(migrated_database: Database, engine: sa.Engine, dialect: str) -> Check:
    """Run the programs of some seeds, and fail if one breaks a rule."""

    def run_all(seeds: range) -> Report:
        report = Report(dialect)
        for seed in seeds:
            report.judge(seed, run(draw(seed), engine))
        if report.failures:
            pytest.fail("\n".join(report.failures), pytrace=False)
        return report

    return run_all


@pytest.mark.rest
def test_a_few_programs(check: Check) -> None:
    check(range(8))


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.databases("sqlite", reason="a program takes longer on a server, so the next test runs fewer")
@pytest.mark.parametrize("first", [100, 300])
def test_many_programs(check: Check, first: int) -> None:
    report = check(range(first, first + 200))
    # A rule without cases can't fail. If this finds one, make the drawing reach it.
    assert {rule: count for rule, count in report.cases.items() if count < 5} == {}


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.sql(*SERVERS)
@pytest.mark.databases(*SERVERS, reason="the previous test has SQLite")
def test_programs_on_the_servers(check: Check) -> None:
    check(range(500, 530))
