"""Read the metrics that come from the database."""

from rowlock import App
from rowlock.worker.monitoring.metrics import Metric
from rowlock.worker.process.endpoint.backlog import Backlog
from support.waiting import wait_until


def counted(app: App) -> list[Metric]:
    """Wait for the first count, which can take longer than a scrape on a busy machine."""
    backlog = Backlog(app)
    wait_until(lambda: any(each.name == "rowlock_database_counted" and each.value() for each in backlog.read()))
    return backlog.read()
