"""Applies the rules in `rules/` to a run. The checker imports nothing of Rowlock, only the standard library.

`PYTHONPATH=tests python -m chaos.checker FOLDER` checks a finished run again.
"""

import sys
from pathlib import Path
from typing import NamedTuple

from chaos.history import History
from chaos.rules import (
    batches,
    chat,
    jobs,
    keys,
    limits,
    operations,
    ownership,
    queue_tables,
    retention,
    sagas,
    schedules,
    spot_checks,
    steps,
    timeouts,
    waits,
)
from chaos.rules.base import Rule

TOPICS = (
    jobs,
    waits,
    timeouts,
    ownership,
    limits,
    keys,
    batches,
    steps,
    chat,
    sagas,
    schedules,
    operations,
    retention,
    queue_tables,
    spot_checks,
)
RULES = (*(rule for topic in TOPICS for rule in topic.RULES), jobs.liveness)


class Verdict(NamedTuple):
    """`cases` really tested the rule, and `under_fault` of them overlapped a fault."""

    rule: Rule
    cases: int
    under_fault: int
    violations: list[str]

    @property
    def is_untested(self) -> bool:
        return not self.violations and (self.cases < self.rule.minimum or self.under_fault < self.rule.under_fault)


def judge(history: History, rule: Rule) -> Verdict:
    cases, under_fault, violations = 0, 0, []
    for violation, span in rule.check(history):
        violations += [violation] if violation else []
        cases += span is not None
        under_fault += span is not None and history.causes.during_a_fault(*span)
    return Verdict(rule, cases, under_fault, violations)


def check(history: History) -> list[Verdict]:
    return [judge(history, rule) for rule in RULES]


def summary(history: History, verdicts: list[Verdict]) -> str:
    lines = [f"{'':10} {'cases':>8} {'in faults':>9}"]
    for each in verdicts:
        status = "FAILED" if each.violations else "NOT TESTED" if each.is_untested else "ok"
        lines.append(f"{status:<10} {each.cases:>8,} {each.under_fault:>9,}  {each.rule.name}: {each.rule.title}")
        lines += [f"{'':31}- {violation}" for violation in each.violations[:5]]
    setup, violations = history.setup, sum(len(each.violations) for each in verdicts)
    counts = f"{len(history.jobs):,} jobs, {len(history.events['fault']):,} faults, {violations:,} violations"
    lines += ["", f"{setup.database}, seed {setup.seed}: {counts}"]
    if untested := [each.rule.name for each in verdicts if each.is_untested]:
        lines.append(f"NOT TESTED: {', '.join(untested)}. Too few cases: run for longer, or on a less busy machine.")
    return "\n".join([*lines, *_use_of_bookmarks(history), *history.excused.lines()])


def _use_of_bookmarks(history: History) -> list[str]:
    if not history.events["old_transaction"]:
        return []
    if not (claims := history.events["bookmarked"]):
        return ["No job was claimed from a bookmark, so this run hasn't tested them."]
    jobs = sum(each.jobs for each in claims)
    in_faults = sum(each.jobs for each in claims if history.causes.during_a_fault(each.at, each.at))
    return [f"Beside an old transaction, {jobs:,} jobs were claimed from a bookmark, {in_faults:,} of them in faults."]


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "tables.json").exists():
        sys.exit("Name the folder of a finished run: python -m chaos.checker chaos-out/RUN")
    loaded = History.load(Path(sys.argv[1]))
    found = check(loaded)
    print(summary(loaded, found))
    sys.exit(any(verdict.violations for verdict in found))
