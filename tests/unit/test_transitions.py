"""The table of transitions is the only writer of a job's row, and the state diagram shows it."""

import re
from pathlib import Path

from rowlock.model.attempts.settlement import State
from rowlock.store.jobs import transitions

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "rowlock"


def files_with(pattern: str) -> set[str]:
    found = (path for path in SOURCE.rglob("*.py") if re.search(pattern, path.read_text(encoding="utf-8")))
    return {path.relative_to(SOURCE).as_posix() for path in found}


def test_only_the_table_and_the_fast_statements_update_a_job() -> None:  # contract: L1
    assert files_with(r"\.update_jobs\b|\bjob\.update\(|\bupdate\((schema\.)?job\)") == {"store/jobs/transitions.py"}
    assert files_with(r"(?i)UPDATE\W+rowlock_job\b") == {
        "store/dialects/base.py",  # `update_jobs`
        *(f"store/dialects/{name}/queries.py" for name in ("postgresql", "citus", "mysql", "sqlite")),
        "demo/scenario.py",  # damages a payload on purpose
    }
    assert files_with(r"\bTransition\(") == {"store/jobs/transitions.py"}


def test_only_the_settlement_changes_a_state_through_a_fenced_update() -> None:  # contract: L1
    fenced = files_with(r"(?<!class )\bFencedUpdate\(")
    assert fenced & files_with(r"\b(state|hold|wait_key|compensation|run_at) = ('|NULL|\{)") <= {"store/jobs/settle.py"}


def test_the_diagram_has_the_transitions_of_the_table() -> None:
    table = [each for each in vars(transitions).values() if isinstance(each, transitions.Transition) and each.target]
    fast = {("pending", "running"), *(("running", state) for state in State)}  # the claim and the settlement
    edges = fast | {(source, each.target) for each in table for source in each.sources}
    drawn = re.findall(r"^ +(\w+) --> (\w+):", (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert set(drawn) == {(source, target) for source, target in edges if source != target}
