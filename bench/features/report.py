"""Summarize the rounds of a row, and format them as a line."""

import statistics
from typing import Any

type Costs = dict[str, dict[str, float]]
"""The figures for one item, for the sizes `usual` and `tenfold`."""

COUNTED = ("statements", "pages", "cpu_ms")


def summarize(ours: list[Costs], theirs: list[Costs] | None = None, *, floor: list[Costs]) -> dict[str, Any]:
    """Return the medians, and the growth of an item's CPU time. `ratios` are ours by theirs, at the larger size."""
    summary: dict[str, Any] = _medians(ours)
    summary["growth"] = summary["tenfold"]["cpu_ms"] / summary["usual"]["cpu_ms"]
    if floor:
        rates = (our["tenfold"]["per_s"] / bare["tenfold"]["per_s"] for our, bare in zip(ours, floor, strict=True))
        summary["of_floor"] = statistics.median(rates)
    if theirs:
        pairs = [(our["tenfold"], their["tenfold"]) for our, their in zip(ours, theirs, strict=True)]
        summary["other"] = _medians(theirs)
        summary["ratios"] = {
            figure: sorted(our[figure] / their[figure] for our, their in pairs)
            for figure in ("statements", "cpu_ms", "per_s")
        }
    return summary


def header(*, is_compared: bool) -> str:
    text = f"{'':20}{'for each item':<32}{'size':>17}{'statements':>17}{'pages':>17}{'CPU ms':>17}  growth  a second"
    text += "  of the floor"
    return text + "   as a ratio to the other: statements, CPU time, rate" * is_compared


def line(name: str, size: int, summary: dict[str, Any]) -> str:
    usual, tenfold = summary["usual"], summary["tenfold"]
    text = f"{name:<32}{size:>7,} → {10 * size:<7,}"
    text += "".join(f"{_number(usual[figure]):>7} → {_number(tenfold[figure]):<7}" for figure in COUNTED)
    text += f"{summary['growth']:>8.1f}{_number(tenfold['per_s']):>10}"
    text += f"{summary['of_floor']:>14.2f}" if "of_floor" in summary else f"{'-':>14}"
    for ratios in summary.get("ratios", {}).values():
        text += f"   {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
    return text


def _medians(rounds: list[Costs]) -> Costs:
    return {
        size: {figure: statistics.median(each[size][figure] for each in rounds) for figure in figures}
        for size, figures in rounds[0].items()
    }


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}" if value >= 1 else f"{value:.3f}" if value else "-"
