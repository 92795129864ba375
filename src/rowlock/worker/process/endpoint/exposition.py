"""The Prometheus text format, and aggregation across processes."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from rowlock.worker.monitoring.metrics import Metric, Sample

CONTENT_TYPE = "text/plain; version=0.0.4"


class MetricFamily(NamedTuple):
    """A metric family. `values` maps each `name{labels}` string to its value."""

    name: str
    kind: str
    help: str
    values: dict[str, float]


Families = dict[str, MetricFamily]


def families(metrics: Iterable[Metric]) -> Families:
    """Convert metrics to Prometheus metric families."""
    by_name = Families()
    for metric in metrics:
        name = f"{metric.name}_total" if metric.kind == "counter" else metric.name
        lines = dict[str, float]()
        for sample in metric.samples:
            lines |= (
                _histogram(name, sample) if metric.kind == "histogram" else {_line(name, sample.labels): sample.value}
            )
        by_name[name] = MetricFamily(name, metric.kind, metric.help, lines)
    return by_name


def sum_metrics(several: Iterable[Families]) -> Families:
    """Sum the metrics of several processes. For gauges in seconds, such as ages, take the max."""
    sums = Families()
    for each in several:
        for name, family in each.items():
            values = sums.setdefault(name, family._replace(values={})).values
            longest = family.kind == "gauge" and name.endswith("_seconds")
            for line, value in family.values.items():
                values[line] = max(values.get(line, 0), value) if longest else values.get(line, 0) + value
    return sums


def without_gauges(given: Families) -> Families:
    """Return the counters and histograms. Unlike gauges, they are kept after their process exits."""
    return {name: family for name, family in given.items() if family.kind != "gauge"}


def text(given: Families) -> str:
    """Render the Prometheus text format."""
    lines: list[str] = []
    for name, family in given.items():
        lines += [f"# HELP {name} {family.help}", f"# TYPE {name} {family.kind}"]
        lines += [f"{line} {value:.17g}" for line, value in family.values.items()]
    return "\n".join([*lines, ""])


def _histogram(name: str, sample: Sample) -> dict[str, float]:
    totals = {f"{le:g}": total for le, total in sample.buckets} | {"+Inf": sample.value}
    buckets = {_line(f"{name}_bucket", {**sample.labels, "le": le}): float(total) for le, total in totals.items()}
    return {
        **buckets,
        _line(f"{name}_sum", sample.labels): sample.sum,
        _line(f"{name}_count", sample.labels): sample.value,
    }


def _line(name: str, labels: Mapping[str, str]) -> str:
    pairs = ",".join(f'{label}="{_escaped(value)}"' for label, value in labels.items())
    return f"{name}{{{pairs}}}" if pairs else name


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
