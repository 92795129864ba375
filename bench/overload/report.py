"""The aims and the chart. `python -m bench.overload.report RESULTS` puts the chart into the docs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from bench.everyday import report
from bench.results import read

RATES = (100, 30, 15, 8)
WORKERS = (1, 3)
MIN_SHARE = 0.9
MAX_LOGINS_PER_MINUTE = 2
Figures = dict[tuple[str, int, int], dict[str, Any]]
"""The results by library, workers and rate."""


def latest(results: Path, *, quick: bool = False) -> Figures:
    rows = (row for row in read(results) if row["part"] == "overload" and row["of"]["quick"] == quick)
    return {(row["of"]["library"], row["of"]["workers"], row["of"]["rate"]): row for row in rows}


def verdicts(figures: Figures, rate: int) -> list[tuple[str, str]]:
    """Return "met", "MISSED" or "unknown" for each aim of one worker, with a description."""
    ours, peer = figures["rowlock", 1, rate], figures.get(("procrastinate", 1, rate))
    share = f"at least {MIN_SHARE:.0%} of Procrastinate's jobs: {ours['jobs']} to {peer['jobs'] if peer else '?'}"
    logins = ours["logins_per_minute"]
    aims = {
        share: peer and ours["jobs"] >= MIN_SHARE * peer["jobs"],
        f"no duplicate: {ours['duplicates']}": not ours["duplicates"],
        f"no dead or unfinished job: {ours['dead']} and {ours['unfinished']}": not ours["dead"] + ours["unfinished"],
        f"at most {MAX_LOGINS_PER_MINUTE} logins a minute: {logins:g}": logins <= MAX_LOGINS_PER_MINUTE,
    }
    return [({True: "met", False: "MISSED", None: "unknown"}[is_met], text) for text, is_met in aims.items()]


def chart(figures: Figures) -> str:
    """Return an SVG of the jobs and logins while the server was slow."""
    panels: report.Panels = {}
    for library, workers, rate in sorted(figures, key=lambda cell: (cell[1], -cell[2], cell[0] != "rowlock")):
        who = "One worker" if workers == 1 else f"{workers} workers"
        for figure, title in (("jobs", "jobs done"), ("logins", "logins (less is better)")):
            bars = panels.setdefault(f"{who}: {title}, by the server's requests a second", {})
            bars[f"{library.capitalize()} at {rate}"] = figures[library, workers, rate][figure]
    return report.chart(panels)


if __name__ == "__main__":
    if not (found := latest(Path(sys.argv[1]))):
        sys.exit(f"{sys.argv[1]} has no overload results. Run make bench ARGS=overload")
    (report.DOCS / "assets/overload.svg").write_text(chart(found), encoding="utf-8")
