"""Writes report.html: one file without scripts, with the verdicts and a timeline of faults and throughput."""

import math
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import jinja2

from chaos.checker import Verdict
from chaos.history import History, group

MAX_BARS = 400


class Chart(NamedTuple):
    title: str
    color: str
    height: int
    values: dict[int, float]
    """The value of each bar, by its number."""

    @property
    def top(self) -> int:
        """The end of the axis: a round number that can be halved."""
        highest = max([2, *self.values.values()])
        step = 2 * 10 ** max(0, math.floor(math.log10(highest / 2)))
        return math.ceil(highest / step) * step


def write(h: History, verdicts: list[Verdict], folder: Path) -> Path:
    seconds = h.events["finish"][0].at - h.setup.at
    bar = math.ceil(seconds / MAX_BARS)

    def per_second(times: Iterable[float]) -> dict[int, float]:
        counts = Counter(int((at - h.setup.database_time) // bar) for at in times)
        return {number: count / bar for number, count in counts.items() if number >= 0}

    finished = [job.finished_at for job in h.jobs.values() if job.finished_at]
    lost = [each.ended_at for each in h.tables["rowlock_attempt"] if each.outcome == "lost"]
    backlog = {int((each.at - h.setup.at) // bar): each.count for each in h.events["backlog"]}
    executions = Counter(_family(each.name) for each in h.executions.values())
    stored = Counter(_family(job.job) for job in h.jobs.values())
    stored.update(item.name for item in h.committed_items if item.request.kind == "rows")
    template = Path(__file__).with_name("report.html.jinja").read_text(encoding="utf-8")
    environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
    environment.filters["number"] = "{:,.0f}".format
    page = environment.from_string(template).render(
        setup=h.setup,
        seconds=seconds,
        drain=h.drain.at - h.setup.at,
        bar=bar,
        tick=next((step for step in (5, 10, 30, 60, 120, 300, 600, 1800) if seconds / step <= 12), 3600),
        verdicts=verdicts,
        excused=h.excused,
        violations=sum(len(verdict.violations) for verdict in verdicts),
        untested=sum(verdict.is_untested for verdict in verdicts),
        figures={
            "jobs": len(h.jobs),
            "faults": len(h.events["fault"]),
            "queue table rows": sum(stored[name] for name in h.setup.queue_tables),
            "lost leases": len(lost),
            "commits without a reply": sum(each.committed and not each.ack for each in h.requests),
        },
        charts=[
            Chart("Jobs ended a second", "green", 120, per_second(finished)),
            Chart("Jobs waiting", "blue", 56, backlog),
            Chart("Leases lost a second", "amber", 56, per_second(lost)),
        ],
        faults=group(h.events["fault"], lambda fault: fault.kind),
        workload=[(name, count, executions[name]) for name, count in stored.most_common() if count],
    )
    path = folder / "report.html"
    path.write_text(page, encoding="utf-8")
    return path


def _family(name: str) -> str:
    return name.partition(".")[0]
