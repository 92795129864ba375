"""The alerts and the Grafana dashboard use metrics that exist, and the alerts fire when they should (H6)."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from rowlock.testing import TestApp
from rowlock.worker.process.endpoint.exposition import families
from support.installed import skip_or_fail
from support.metrics import counted
from support.tenants import Shop

DOCS = Path(__file__).parents[2] / "docs"
ALERTS = DOCS / "assets" / "rowlock-alerts.yml"


@pytest.fixture
def metrics() -> dict[str, tuple[str, ...]]:
    """Each name as Prometheus has it, with its labels."""
    app = Shop(["acme"]).app
    with TestApp(app):
        every = [*app.metrics().values(), *counted(app)]
    names = {metric.name: name for metric, name in zip(every, families(every), strict=True)}
    return {names[metric.name]: metric.labels for metric in every}


def test_every_expression_uses_existing_metrics(metrics: dict[str, tuple[str, ...]]) -> None:  # contract: H6
    dashboard = json.loads((DOCS / "assets" / "rowlock-grafana.json").read_text())
    alerts = re.findall(r"expr: (.*?)\n +(?:for|annotations):", ALERTS.read_text(), re.DOTALL)
    assert len(alerts) == 11
    for expression in [*alerts, *(target["expr"] for panel in dashboard["panels"] for target in panel["targets"])]:
        names = re.findall(r"rowlock_\w+?(?=_bucket|\W)", expression)
        labels = {"job", "namespace", "instance", "le", "alertname"}.union(*(metrics[name] for name in names))
        grouped = ", ".join(re.findall(r"(?:by|on) \((.*?)\)", expression))
        assert {*re.findall(r"(\w+)=~?\"", expression), *re.findall(r"\w+", grouped)} <= labels, expression


@pytest.mark.rest
def test_alerts_fire_once_for_the_right_application() -> None:  # contract: H6
    if (promtool := shutil.which("promtool")) is None:
        skip_or_fail("promtool is missing: install prometheus")
    incidents = Path(__file__).with_name("alert_incidents.yml")
    done = subprocess.run([promtool, "test", "rules", incidents], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_documentation_names_every_metric(metrics: dict[str, tuple[str, ...]]) -> None:  # contract: H6
    text = (DOCS / "guides/watch-and-repair/monitoring.md").read_text()
    assert [name for name in metrics if f"`{name}`" not in text] == []
