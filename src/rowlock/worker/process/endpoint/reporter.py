"""Build this process's health reports."""

import re
from collections.abc import Callable, Mapping

from rowlock.worker.monitoring.health import HealthReport
from rowlock.worker.monitoring.metrics import Metric
from rowlock.worker.process.endpoint import exposition
from rowlock.worker.process.endpoint.backlog import Backlog
from rowlock.worker.process.endpoint.report import Report
from rowlock.worker.registry import served_databases
from rowlock.worker.setup.app_view import AppView

_FOLDERS = re.compile(r"(?<= at )(?:[A-Za-z]:)?[/\\][^:]*[/\\](?=[^/\\]+:\d+:)")
"""Matches the directories in "at /srv/shop/jobs.py:7:pay". Reports omit them, because the endpoint has no password."""


class Reporter:
    """A builder of reports. `health` and `metrics` return the application's current values."""

    def __init__(
        self, app: AppView, health: Callable[[], HealthReport], metrics: Callable[[], Mapping[str, Metric]]
    ) -> None:
        self.is_ready = False
        """Whether startup has finished."""
        self._health = health
        self._metrics = metrics
        self._backlog = Backlog(app, served_databases(app))

    def report(self, *, with_backlog: bool = True) -> Report:
        """Return the report. `with_backlog` adds queue sizes, which only one supervised process should query."""
        health = self._health()
        status = health["status"] if health["loops"] else "ok"  # an HTTP-only process has no loops
        if not self.is_ready:
            status = "starting"
        is_hung = any(loop["stuck"] for loop in health["loops"].values())
        for loop in health["loops"].values():
            loop["error"] = loop["error"] and _FOLDERS.sub("", loop["error"])
        metrics = [*self._metrics().values(), *(self._backlog.read() if with_backlog else ())]
        return Report(
            status == "ok", is_hung, {"status": status, "loops": health["loops"]}, exposition.families(metrics)
        )
