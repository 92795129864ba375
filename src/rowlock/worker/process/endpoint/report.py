"""What each process of a command says of itself, and what the endpoint answers with that."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from rowlock.worker.process.endpoint.exposition import Families, Family, added, text
from rowlock.worker.process.endpoint.server import LIVE, METRICS, READY, Answer, as_json

HUNG = timedelta(minutes=5)
"""An event loop that is blocked for this long won't come back, nor a process that is silent. Only a restart helps."""
SILENT_S = 30.0


class Report(NamedTuple):
    """What one process says of itself."""

    is_ready: bool
    is_hung: bool
    health: Mapping[str, Any]
    metrics: Families

    def after(self, seconds: float) -> Report:
        """Return what the report is worth after this time. A process sends one every few seconds, if it still can."""
        if seconds < SILENT_S:
            return self
        is_hung = self.is_hung or seconds > HUNG.total_seconds()
        return Report(False, is_hung, {**self.health, "status": "failing"}, self.metrics)

    def as_line(self) -> str:
        """Return the report as one line of text."""
        return json.dumps(self)

    @staticmethod
    def of_line(line: str) -> Report:
        """Return the report of a line."""
        is_ready, is_hung, health, metrics = json.loads(line)
        return Report(is_ready, is_hung, health, {name: Family(*family) for name, family in metrics.items()})


def answers(
    read: Callable[[bool], tuple[Mapping[str, Report], Families]],
) -> dict[str, Callable[[], Answer]]:
    """Return what the endpoint answers, by path. `read` returns the reports, and the counters of ended processes.

    Its argument says whether the records of the queues are wanted. To count them can take seconds.
    """

    def health(is_well: Callable[[Report], bool], enough: Callable[..., bool]) -> Callable[[], Answer]:
        def answer() -> Answer:
            found, _ = read(False)
            is_fine = enough(map(is_well, found.values()))
            if len(found) == 1:
                return as_json(is_fine, next(iter(found.values())).health)
            statuses = [str(report.health["status"]) for report in found.values()]
            status = "ok" if "ok" in statuses else statuses[0]
            return as_json(is_fine, {"status": status, "processes": {n: report.health for n, report in found.items()}})

        return answer

    def metrics() -> Answer:
        reports, past = read(True)
        every = added([past, *(report.metrics for report in reports.values())])
        return Answer(True, text(every), "text/plain; version=0.0.4")

    return {
        LIVE: health(lambda report: not report.is_hung, all),
        READY: health(lambda report: report.is_ready, any),
        METRICS: metrics,
    }
