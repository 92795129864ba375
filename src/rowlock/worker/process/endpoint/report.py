"""Per-process health reports, and the endpoint responses built from them."""

import json
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from rowlock.worker.process.endpoint import exposition
from rowlock.worker.process.endpoint.exposition import CONTENT_TYPE, Families, MetricFamily, sum_metrics
from rowlock.worker.process.endpoint.server import LIVE, METRICS, READY, Answer, as_json

HUNG = timedelta(minutes=5)
"""The liveness probe fails once a process hasn't reported for this long."""
SILENT_S = 30.0


class Report(NamedTuple):
    """One process's health and metrics."""

    is_ready: bool
    is_hung: bool
    health: Mapping[str, Any]
    metrics: Families

    def after(self, seconds: float) -> Report:
        """Return this report, marked as failing or hung if it is stale. `seconds` is the report's age."""
        if seconds < SILENT_S:
            return self
        is_hung = self.is_hung or seconds > HUNG.total_seconds()
        return Report(False, is_hung, {**self.health, "status": "failing"}, self.metrics)

    def as_line(self) -> str:
        """Serialize the report as one line of JSON."""
        return json.dumps(self)

    @staticmethod
    def of_line(line: str) -> Report:
        """Parse the output of `as_line`."""
        is_ready, is_hung, health, metrics = json.loads(line)
        return Report(is_ready, is_hung, health, {name: MetricFamily(*family) for name, family in metrics.items()})


def endpoint_routes(
    read: Callable[[bool], tuple[Mapping[str, Report], Families]],
) -> dict[str, Callable[[], Answer]]:
    """Return the endpoint's handlers by path. `read` returns the reports, and the counters of exited processes.

    The argument of `read` says whether to include queue sizes, which can take seconds to count.
    """

    def health(is_healthy: Callable[[Report], bool], enough: Callable[..., bool]) -> Callable[[], Answer]:
        def answer() -> Answer:
            reports, _ = read(False)
            healthy = enough(map(is_healthy, reports.values()))
            if len(reports) == 1:
                return as_json(healthy, next(iter(reports.values())).health)
            statuses = [str(report.health["status"]) for report in reports.values()]
            status = "ok" if "ok" in statuses else statuses[0]
            return as_json(
                healthy, {"status": status, "processes": {n: report.health for n, report in reports.items()}}
            )

        return answer

    def metrics() -> Answer:
        reports, past = read(True)
        every = sum_metrics([past, *(report.metrics for report in reports.values())])
        return Answer(True, exposition.text(every), CONTENT_TYPE)

    return {
        LIVE: health(lambda report: not report.is_hung, all),
        READY: health(lambda report: report.is_ready, any),
        METRICS: metrics,
    }
