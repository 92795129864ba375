"""Percentiles from the counts of durations by bin (D6)."""

import math
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rowlock.model.helpers.percentiles import percentile
from support.counters import bins_of


def estimate(seconds: list[float], percent: int) -> float:
    found = percentile(bins_of(seconds), round(sum(seconds) * 1e6), percent)
    assert found is not None
    return found.total_seconds()


@given(st.lists(st.floats(0.001, 60_000), min_size=1, max_size=50), st.sampled_from([50, 95]))
def test_an_estimate_is_within_a_factor_of_two(seconds: list[float], percent: int) -> None:  # contract: D6
    exact = sorted(seconds)[math.ceil(len(seconds) * percent / 100) - 1]
    assert exact / 2 <= estimate(seconds, percent) <= exact * 2
    assert estimate(seconds, 50) <= estimate(seconds, 95)


def test_spread_durations_are_estimated_closely() -> None:  # contract: D6
    seconds = [math.exp(n / 200) / 100 for n in range(1_000)]
    assert [estimate(seconds, 50), estimate(seconds, 95)] == pytest.approx([seconds[500], seconds[950]], rel=0.3)


@pytest.mark.parametrize("seconds", [0, 61, 10 * 86_400])
def test_a_single_duration_is_exact(seconds: int) -> None:  # contract: D6
    assert percentile(bins_of([seconds]), seconds * 10**6, 95) == timedelta(seconds=seconds)
    assert percentile(bins_of([]), 0, 95) is None
