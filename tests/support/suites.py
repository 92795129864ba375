"""The suites of `make test SUITE=…`. Each test case is in exactly one, and the choice is the same in every run.

A *story* is a test with its parameters, apart from the database. A landing runs `main`, `rest` and `kill`. They have
each story once, and again on each database that changes its SQL or its locking. `repeats` has the other cases.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import hypothesis
import pytest

SERVERS = ("postgresql", "mariadb", "mysql")
DIALECTS = ("sqlite", *SERVERS)
SQL_DIALECTS = ("postgresql", "mysql")
"""Where a test marked `sql` runs, unless it names its servers. MariaDB shares the dialect of MySQL."""
MAIN_DIALECTS = ("sqlite", "postgresql", "mariadb")
"""Those of `make test`. MySQL would add a seventh to its time, and each process would start a server."""
SUITES = ("main", "rest", "kill", "repeats", "slow")
NOT_MAIN = ("kill", "races", "plans")  # folders


def assign(items: Sequence[pytest.Function]) -> dict[pytest.Function, str]:
    """Return the suite of each case."""
    repeats, suites, taken = _repeats(items), {}, set()
    for item in items:
        variant = _variant(item)
        if item in repeats:
            suites[item] = "repeats"
        elif _is(item, "slow"):
            suites[item] = "slow"
        elif _is_for(item, "main", MAIN_DIALECTS) or (_can_be_main(item) and variant not in taken):
            suites[item] = "main"
            taken.add(variant)
        else:
            suites[item] = "kill" if _folder(item) == "kill" else "rest"
    return suites


def has_cases_in(suite: str, folder: str) -> bool:
    """Return whether a folder of `tests` has to be collected for a suite."""
    return suite in {"repeats", "slow"} or (suite == "kill") == (folder == "kill")


def dialect_of(item: pytest.Function) -> str | None:
    dialect = _parameters(item).get("dialect")
    return dialect if dialect in DIALECTS else None


def _repeats(items: Sequence[pytest.Function]) -> set[pytest.Function]:
    """Return the cases that only tell a story again, on another database."""
    stories = defaultdict(list)
    for item in items:
        if dialect_of(item):
            stories[_story(item)].append(item)
    repeats = set()
    for cases in stories.values():
        if set(map(dialect_of, cases)) != {"mariadb", "mysql"}:  # otherwise the story is about their dialect
            first = min(cases, key=_preference)
            repeats |= {case for case in cases if case is not first and not _depends_on_its_database(case)}
    return repeats


def _story(item: pytest.Function) -> object:
    given = {name: value for name, value in _parameters(item).items() if name != "dialect"}
    return item.function, *(value if isinstance(value, str | int | float) else id(value) for value in given.values())


def _preference(item: pytest.Function) -> tuple[bool, bool, int]:
    """Order a story's cases, so that the cheapest one that really runs is first."""
    dialect = dialect_of(item)
    is_skipped = dialect == "sqlite" and _parameters(item).get("form") == "row lock"
    return is_skipped, _is(item, "slow"), DIALECTS.index(dialect)


def _depends_on_its_database(item: pytest.Function) -> bool:
    dialect, folder = dialect_of(item), _folder(item)
    if dialect == "sqlite" and not _is(item, "slow"):
        return True
    if folder == "races" and dialect != "mysql":  # MySQL locks as MariaDB does
        return True
    is_marked = _is(item, "core") or _is_for(item, "sql", SQL_DIALECTS) or _is_for(item, "main", DIALECTS)
    return folder == "plans" or is_marked


def _can_be_main(item: pytest.Function) -> bool:
    if _is(item, "rest") or _folder(item) in NOT_MAIN or hypothesis.is_hypothesis_test(item.obj):
        return False
    dialect = dialect_of(item)
    return dialect not in SERVERS or (_is(item, "core") and dialect in MAIN_DIALECTS)


def _variant(item: pytest.Function) -> object:
    """Return a key of which `main` runs only the first case.

    For a contract test, that is one case for each database, each claim form, and sync and async handlers.
    """
    if _folder(item) != "contract":
        return item
    given = _parameters(item)
    style = [value for value in given.values() if isinstance(value, str) and value in {"sync", "async"}]
    return item.function, dialect_of(item), given.get("form"), given.get("is_async"), *style


def _parameters(item: pytest.Function) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _folder(item: pytest.Function) -> str:
    return item.path.parent.name


def _is(item: pytest.Function, marker: str) -> bool:
    return bool(item.get_closest_marker(marker))


def _is_for(item: pytest.Function, marker: str, default: Sequence[str]) -> bool:
    """Return whether a case has this marker for its database. The marker's arguments name the databases."""
    mark = item.get_closest_marker(marker)
    return mark is not None and dialect_of(item) in {None, *(mark.args or default)}
