"""The chart and the table. `python -m bench.snapshot.report RESULTS` puts them into the docs."""

import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.everyday import report
from bench.results import read

NAMES = {"rowlock": "Rowlock", "procrastinate": "Procrastinate", "pgqueuer": "PgQueuer"}
COLOURS = {"rowlock": "#0f766e", "procrastinate": "#b45309", "pgqueuer": "#6b7280"}
LEFT, RIGHT, TOP, BOTTOM = 70, 680, 56, 296
Row = dict[str, Any]


def rates(batches: Sequence[Sequence[float]], step: float) -> list[tuple[float, float]]:
    """Return the jobs so far and their latest rate, after each `step` jobs and at the end."""
    points = []
    total = jobs = seconds = 0
    for number, (count, took_s) in enumerate(batches, 1):
        total += count
        jobs += count
        seconds += took_s
        if jobs >= step or number == len(batches):
            points.append((total, jobs / seconds))
            jobs = seconds = 0
    return points


def label(row: Row) -> str:
    of = row["of"]
    parts = ["Rowlock" if of["library"] == "rowlock" else f"{NAMES[of['library']]} {row['version']}"]
    if row["database"] != "postgresql":
        parts.append(report.DATABASES[row["database"]])
    if of["locked_percent"]:
        parts.append(f"{of['locked_percent']} % locked jobs")
    if not of["old_transaction"]:
        parts.append("without an old transaction")
    if (done := sum(count for count, _ in row["batches"])) < of["jobs"]:
        parts.append(f"stopped after {row['limit_s']} s at {done:,} jobs")
    return ", ".join(parts)


def chart(rows: Sequence[Row], jobs: int) -> str:
    """Return an SVG with a line for each run."""
    lines = [rates(row["batches"], jobs / 25) for row in rows]
    top_rate = 400 * math.ceil(max(rate for line in lines for _, rate in line) / 400)

    def x(done: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * done / jobs)

    def y(rate: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * rate / top_rate)

    title = "Jobs a second beside an old transaction on PostgreSQL, by the jobs since it began"
    shapes = [f'<text x="16" y="30" font-weight="bold">{title}</text>']
    for quarter in range(5):
        rate = top_rate * quarter // 4
        done = jobs * quarter // 4
        shapes += [
            f'<path d="M{LEFT} {y(rate)}H{RIGHT}" stroke="#e5e7eb"/>',
            f'<text x="{LEFT - 8}" y="{y(rate) + 4}" text-anchor="end">{rate:,}</text>',
            f'<text x="{x(done)}" y="{BOTTOM + 20}" text-anchor="middle">{done:,}</text>',
        ]
    legend_y = BOTTOM + 28
    for row, line in zip(rows, lines, strict=True):
        legend_y += 22
        colour = COLOURS[row["of"]["library"]]
        dashes = "none" if row["of"]["old_transaction"] else "5 4"
        stroke = f'fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"'
        points = " ".join(f"{x(done)},{y(rate)}" for done, rate in line)
        shapes += [
            f'<polyline points="{points}" {stroke}/>',
            *(f'<circle cx="{x(done)}" cy="{y(rate)}" r="3" fill="{colour}"/>' for done, rate in line[-1:]),
            f'<path d="M{LEFT} {legend_y - 4}h24" {stroke}/>',
            f'<text x="{LEFT + 32}" y="{legend_y}">{label(row)}</text>',
        ]
    return report.svg(shapes, legend_y + 24)


def table(rows: Sequence[Row], jobs: int) -> str:
    """Return the rates in Markdown. A cell is empty if the run was stopped before the end of its jobs."""
    step = jobs // 10
    cells: report.Cells = {}
    for row in rows:
        by_end = dict(rates(row["batches"], step))
        own = cells[label(row)] = {}
        for end in (step, 6 * step, 10 * step):
            own[f"Jobs {end - step + 1:,} to {end:,}"] = by_end.get(end, "")
        own["Its last two batches"] = rates(row["batches"][-2:], math.inf)[0][1]
    return report.table(cells)


def publish(results: Path, docs: Path) -> None:
    """Write the chart and the table, from the latest runs of the largest size."""
    found = [row for row in read(results) if row["part"] == "snapshot" and row.get("batches")]
    jobs = max((row["of"]["jobs"] for row in found), default=0)
    rows = list({(row["database"], str(row["of"])): row for row in found if row["of"]["jobs"] == jobs}.values())
    if not (plain := [row for row in rows if row["database"] == "postgresql" and not row["of"]["locked_percent"]]):
        raise SystemExit(f"{results} has no snapshot results for PostgreSQL. Run make bench ARGS=snapshot")
    (docs / "assets/snapshot.svg").write_text(chart(plain, jobs), encoding="utf-8")
    image = "![Line chart of the rates in the table below](../assets/snapshot.svg)"
    day = time.strftime("%Y-%m-%d", time.gmtime(plain[-1]["at"]))
    note = f"Jobs a second, from one run each on {day}. A cell is empty if the run had reached its time limit before."
    report.replace_sections(docs, {"snapshot": f"{image}\n\n{table(rows, jobs)}\n\n{note}"})


if __name__ == "__main__":
    publish(Path(sys.argv[1]), Path(sys.argv[2]) if sys.argv[2:] else report.DOCS)
