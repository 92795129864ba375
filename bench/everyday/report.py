"""The results as a chart and as tables. `python -m bench.everyday.report RESULTS` puts them into the docs."""

import statistics
import sys
import time
from pathlib import Path
from typing import Any

from bench.results import read

DOCS = Path(__file__).parents[2] / "docs"
DATABASES = {"postgresql": "PostgreSQL", "sqlite": "SQLite", "mariadb": "MariaDB", "mysql": "MySQL", "redis": "Redis"}
PANELS = (
    ("backlog-200", "jobs_per_s", "Empty jobs a second: 200 declared jobs, 4 slots"),
    ("io", "jobs_per_s", "Jobs of 10 ms a second: 20 declared jobs, 32 slots"),
    ("network", "jobs_per_s", "Empty jobs a second with 1 ms of network delay: 200 declared jobs, 4 slots"),
    ("backlog-200", "enqueues_per_s", "Single enqueues a second"),
    ("transaction", "call_ms", "Median ms of an enqueue call, with Rowlock in your transaction (less is better)"),
    ("random-20", "p50_ms", "Median ms from call to start, at 20 random arrivals a second (less is better)"),
    ("random-20", "p90_ms", "90th percentile of that time (less is better)"),
    ("light-0", "cpu_ms_per_s", "An idle worker's CPU time, in ms a second (less is better)"),
    ("light-20", "cpu_ms_per_s", "A worker's CPU time at 20 jobs a second, in ms a second (less is better)"),
    ("light-0", "statements_per_s", "An idle worker's statements a second (less is better)"),
    ("light-20", "statements_per_s", "A worker's statements a second at 20 jobs a second (less is better)"),
)
STEPS = {
    "step_cpu_ms": "A step: CPU time in ms",
    "fan_out_cpu_ms": "One of 100 children: CPU time in ms",
    "child_ms": "A single child: ms until its parent goes on",
    "wake_up_ms": "A signal: ms from sending it until the workflow goes on",
}
KINDS = {
    "jobs.plain": "Plain",
    "jobs.transactional": "Transactional",
    "locks.many_locks": "Many locks",
    "locks.busy_lock": "One busy lock",
    "locks.ordered_many_locks": "Ordered, many locks",
}
"""The columns of the table of locked and transactional jobs, by their rows in the part `features`."""
Panels = dict[str, dict[str, float]]
"""The values by title and contender."""
Cells = dict[str, dict[str, Any]]
"""The same for a table, in which a value can also be a range, as text."""


def panels(rows: list[dict[str, Any]]) -> Panels:
    """Return the latest figure of each contender, Rowlock's first."""
    rows = sorted((row for row in rows if row["part"] == "everyday"), key=lambda row: row["of"]["library"] != "rowlock")
    found: Panels = {}
    for scenario, figure, title in PANELS:
        for row in rows:
            if row["of"]["scenario"] == scenario and figure in row:
                name = f"{row['of']['library'].capitalize()}, {DATABASES[row['database']]}"
                found.setdefault(title, {})[name] = row[figure]
    return found


def other_tables(rows: list[dict[str, Any]]) -> dict[str, Cells]:
    """Return the latest figures of the parts `celery`, `features` and `steps` on PostgreSQL, by part."""
    found: dict[str, Cells] = {}
    for row in (row for row in rows if row["database"] == "postgresql"):
        of, cells = row["of"], []
        if row["part"] == "celery":
            what = f"Tasks of {of['work_ms']} ms" if of["work_ms"] else "Empty tasks"
            title = f"{what} a second, {'in chains of two' if of['chains'] else 'with the pool `' + of['pool'] + '`'}"
            for name, runs in zip(("On Rowlock", "On Redis"), zip(*row["runs"], strict=True), strict=True):
                cells.append((title, name, statistics.median(run["jobs_per_s"] for run in runs)))
                if of == {"pool": "prefork", "work_ms": 0, "chains": False}:
                    calls = statistics.median(run["enqueues_per_s"] for run in runs)
                    cells.append(("Calls of `delay` a second", name, calls))
        elif row["part"] == "steps":
            name = {"rowlock": "Rowlock", "dbos": "DBOS"}[of["library"]]
            for figure, title in STEPS.items():
                cells.append((title, name, span(row[f"{figure}_low"], row[f"{figure}_high"])))
        for title, name, value in cells:
            found.setdefault(row["part"], {}).setdefault(title, {})[name] = value
    features = (row for row in rows if (row["database"], row["part"]) == ("postgresql", "features"))
    rates = {row["of"]["row"]: row["tenfold"]["per_s"] for row in features}
    if columns := {title: rates[name] for name, title in KINDS.items() if name in rates}:
        found["features"] = {"Empty jobs a second": columns}
    return found


def chart(found: Panels) -> str:
    """Return an SVG with a group of bars for each title."""
    shapes, y = [], 0
    for title, values in found.items():
        y += 34
        shapes.append(f'<text x="16" y="{y}" font-weight="bold">{title}</text>')
        for name, value in values.items():
            y += 22
            width = round(430 * value / (max(values.values()) or 1))
            colour = "#0f766e" if name.startswith("Rowlock") else "#9ca3af"
            shapes += [
                f'<text x="200" y="{y}" text-anchor="end">{name}</text>',
                f'<rect x="210" y="{y - 13}" width="{width}" height="16" rx="2" fill="{colour}"/>',
                f'<text x="{216 + width}" y="{y}">{number(value)}</text>',
            ]
    return svg(shapes, y + 24)


def svg(shapes: list[str], height: int) -> str:
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="720" height="{height}" viewBox="0 0 720 {height}"',
            ' font-family="sans-serif" font-size="13" fill="#111827">',
            '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
            *shapes,
            "</svg>\n",
        ]
    )


def table(found: Cells) -> str:
    """Return the figures in Markdown."""
    names = list(dict.fromkeys(name for values in found.values() for name in values))
    lines = [["", *names], ["---"] * (len(names) + 1)]
    for title, values in found.items():
        lines.append([title, *(number(values[name]) if name in values else "" for name in names)])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def number(value: float | str) -> str:
    if isinstance(value, str):
        return value
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.1f}"


def span(low: float, high: float) -> str:
    return number(low) if number(low) == number(high) else f"{number(low)} to {number(high)}"


def publish(results: Path, docs: Path) -> None:
    """Write the chart, and the tables of the performance page."""
    rows = read(results)
    sections = {part: table(figures) for part, figures in other_tables(rows).items()}
    if found := panels(rows):
        (docs / "assets/performance.svg").write_text(chart(found), encoding="utf-8")
        image = "![Bar chart of the table below](../assets/performance.svg)"
        day = time.strftime("%Y-%m-%d", time.gmtime(rows[-1]["at"]))
        sections["results"] = f"{image}\n\n{table(found)}\n\nMeasured on {day}. An empty cell wasn't measured."
    if not sections:
        raise SystemExit(f"{results} has no figures for the performance page. Run the commands beside its tables.")
    replace_sections(docs, sections)


def replace_sections(docs: Path, sections: dict[str, str]) -> None:
    """Replace the text between each pair of marks on the performance page."""
    page = docs / "is-it-for-me/performance.md"
    text = page.read_text(encoding="utf-8")
    for name, section in sections.items():
        before, _, after = text.split(mark := f"<!-- {name} -->")
        text = mark.join([before, f"\n\n{section}\n\n", after])
    page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    publish(Path(sys.argv[1]), Path(sys.argv[2]) if sys.argv[2:] else DOCS)
