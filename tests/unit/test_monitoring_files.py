"""The alerts and the Grafana dashboard ask for metrics that exist (H6)."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from rowlock import App
from rowlock.model.settlement import State
from rowlock.store.admin.counts import Count
from rowlock.worker.process.endpoint.backlog import metrics_of
from rowlock.worker.process.endpoint.exposition import families

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
def metrics() -> dict[str, tuple[str, ...]]:
    """Each name as Prometheus has it, with its labels."""
    every = [*App("sqlite:///never.db").metrics().values(), *metrics_of([Count("a", State.PENDING, 1, 0)])]
    names = {metric.name: name for metric, name in zip(every, families(every), strict=True)}
    return {names[metric.name]: metric.labels for metric in every}


def test_every_expression_uses_existing_metrics(metrics: dict[str, tuple[str, ...]]) -> None:  # contract: H6
    dashboard = json.loads((DOCS / "assets" / "rowlock-grafana.json").read_text())
    alerts = re.findall(r"expr: (.*)", (DOCS / "assets" / "rowlock-alerts.yml").read_text())
    assert len(alerts) == 5
    for expression in [*alerts, *(target["expr"] for panel in dashboard["panels"] for target in panel["targets"])]:
        [name] = set(re.findall(r"rowlock_\w+?(?=_bucket|\W)", expression)) - {"rowlock_running"} or {"rowlock_running"}
        labels = {*metrics[name], "instance", "le"}
        asked = re.findall(r"(\w+)=~?\"", expression) + re.split(
            r", ", "".join(re.findall(r"by \((.*?)\)", expression))
        )
        assert {label for label in asked if label} <= labels, expression


def test_the_documentation_names_every_metric(metrics: dict[str, tuple[str, ...]]) -> None:  # contract: H6
    text = (DOCS / "monitoring.md").read_text()
    assert [name for name in metrics if f"`{name}`" not in text] == []
