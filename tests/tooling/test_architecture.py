"""Architecture rules that no linter checks."""

import ast
import re
from contextlib import suppress
from pathlib import Path

from sqlalchemy import BigInteger, Integer, String, Text

from rowlock.store import schema
from rowlock.store.utc_datetime import Instant

ROOT = Path(__file__).parents[2]
SOURCE = sorted((ROOT / "src").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
# These may sleep because they simulate the outside world: they poll, delay, and hold handlers.
MAY_SLEEP = (
    "tests/chaos/",
    "tests/kill/",
    "tests/parity/",
    "tests/mutants/chaos_catalogue.py",  # a planted bug widens its race
    "tests/support/waiting.py",
    "tests/support/proxy.py",
    "tests/support/effects.py",
    "tests/support/django_project/shop/tasks.py",  # the handlers of a kill test
    "tests/support/schedulers.py",
    "tests/unit/test_poller.py",  # on a simulated clock
    "tests/unit/test_round_trip.py",  # the same
)
# Two halves of one value, which one statement may assign.
PAIRS = r"min_(\w+), max_\1|first_(\w+), longest_\2|low, high|start, end|args, kwargs"


def offending(files: list[Path], pattern: str, but_not: tuple[str, ...] = ()) -> list[str]:
    """Return every match with its file and line, except in paths that start with one of `but_not`."""
    found = []
    for file in files:
        name = file.relative_to(ROOT).as_posix()
        if not name.startswith(but_not):
            for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), 1):
                if re.search(pattern, line):
                    found.append(f"{name}:{number}: {line.strip()}")
    return found


def test_only_the_dialects_know_which_database_it_is() -> None:
    by_dialect = r"dialect(\.name|_name)?\s*(==|!=|\bin\b|\bnot in\b)"
    by_word = r"""\.name\s*(==|!=)\s*["'](sqlite|postgresql|mysql|mariadb)"""
    assert offending(SOURCE, f"{by_dialect}|{by_word}", ("src/rowlock/store/dialects/",)) == []


def test_tests_wait_for_facts_and_do_not_sleep() -> None:
    # sleep(0) gives way to other tasks and waits for nothing. ctx.sleep() is a step, and holds no test up.
    me = Path(__file__).relative_to(ROOT).as_posix()
    sleeping = r"(?<![\w`])(?<!ctx\.)((asyncio|time)\.)?sleep\((?!0\))"
    assert offending(TESTS, sleeping, (*MAY_SLEEP, me)) == []


def test_tables_use_only_the_column_types_that_the_ddl_supports() -> None:
    # `store/dialects/ddl.py` would write any other type as text, and MySQL can't index Text.
    columns = [column for table in schema.metadata.tables.values() for column in table.columns]
    assert [str(each) for each in columns if type(each.type) not in (Integer, BigInteger, String, Text, Instant)] == []
    assert [str(each) for each in columns if each.primary_key and isinstance(each.type, Text)] == []


def _is_swap_or_pair(targets: list[str], values: list[str]) -> bool:
    if len(targets) != 2:
        return False
    is_swap = targets[1] == values[0]  # also `old, self.value = self.value, new`
    return is_swap or re.fullmatch(PAIRS, ", ".join(targets), re.IGNORECASE) is not None


def test_parallel_assignments_are_swaps_or_pairs() -> None:
    # Parsing whole files would take seconds. The formatter ends a long statement with a bracket at its indentation.
    unpacking = re.compile(r"^( *+)([^\n=#,]++,[^\n=#]*+= (?:.*[(\[{]\n(?s:.*?)\n\1[)\]}])?.*)", re.MULTILINE)
    found = []
    for file in SOURCE:
        for _, statement in unpacking.findall(file.read_text(encoding="utf-8")):
            with suppress(SyntaxError):  # a signature, SQL or prose
                match ast.parse(statement).body:
                    case [ast.Assign(targets=[ast.Tuple(targets)], value=ast.Tuple(values))]:
                        if not _is_swap_or_pair([*map(ast.unparse, targets)], [*map(ast.unparse, values)]):
                            found.append(f"{file.relative_to(ROOT)}: {statement}")
    assert found == []
