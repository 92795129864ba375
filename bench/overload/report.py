"""The aims and the chart. `python -m bench.overload.report RESULTS` puts the chart into the docs."""

import sys
from pathlib import Path
from typing import Any

from bench.everyday import report
from bench.results import read

RATES = (100, 30, 15, 8)
WORKERS = (1, 3)
MIN_SHARE = 0.9
FLEET_SHARES = {100: 1, 30: 1, 15: 2, 8: 2}
"""For each rate, how many times the jobs of as many Procrastinate workers several workers must finish."""
MAX_LOGINS_PER_MINUTE = 2
Figures = dict[tuple[str, int, int], dict[str, Any]]
"""The results by library, workers and rate."""


def latest(results: Path, *, quick: bool = False) -> Figures:
    rows = (row for row in read(results) if row["part"] == "overload" and row["of"]["quick"] == quick)
    return {(row["of"]["library"], row["of"]["workers"], row["of"]["rate"]): row for row in rows}


def verdicts(figures: Figures, workers: int, rate: int) -> list[tuple[str, str]]:
    """Return "met", "MISSED" or "unknown" for each aim of one of Rowlock's cells, with a description."""
    ours = figures["rowlock", workers, rate]

    def at_least(share: float, whose: str, cell: tuple[str, int, int]) -> dict[str, bool | None]:
        other = figures.get(cell)
        text = f"at least {share:.0%} of {whose} jobs: {ours['jobs']} to {other['jobs'] if other else '?'}"
        return {text: ours["jobs"] >= share * other["jobs"] if other else None}

    if workers == 1:
        logins = ours["logins_per_minute"]
        aims = at_least(MIN_SHARE, "Procrastinate's", ("procrastinate", 1, rate))
        aims[f"at most {MAX_LOGINS_PER_MINUTE} logins a minute: {logins:g}"] = logins <= MAX_LOGINS_PER_MINUTE
    else:
        aims = at_least(FLEET_SHARES[rate], "Procrastinate's", ("procrastinate", workers, rate))
        aims |= at_least(1, "one worker's", ("rowlock", 1, rate))
    aims |= {
        f"no duplicate: {ours['duplicates']}": not ours["duplicates"],
        f"no dead or unfinished job: {ours['dead']} and {ours['unfinished']}": not ours["dead"] + ours["unfinished"],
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
