"""Attempts and timeout come from the job, its group or the application. Durations are written in one way."""

from datetime import timedelta
from typing import Any

import pytest

from rowlock import App, Backoff, JobGroup, Lease, Retry, Snooze
from rowlock.errors import DeclarationError
from rowlock.model.helpers.durations import whole_ms
from rowlock.testing import TestApp

URL = "sqlite:///unused.db"


def nothing() -> None: ...


def test_the_job_wins_over_its_group_and_that_over_the_application() -> None:
    # contract: J1
    group = JobGroup(timeout="2m")
    jobs = [group.job(name="a")(nothing), group.job(name="b", timeout=1, max_attempts=2)(nothing)]
    app = App(URL, max_attempts=5, timeout="30s", include=[group])
    jobs += [app.job(name="c")(nothing), group.declare("d")]
    assert [(job.max_attempts, whole_ms(job.timeout)) for job in jobs] == [
        (5, 120_000),
        (2, 1_000),
        (5, 30_000),
        (5, 120_000),
    ]


@pytest.mark.parametrize("option", ["max_attempts", "timeout"])
def test_none_is_refused_everywhere(option: str) -> None:
    # contract: J1
    app = App(URL, max_attempts=5, timeout=30)
    for make in (App, JobGroup, lambda **given: app.job(**given)(nothing)):
        with pytest.raises(DeclarationError, match=option):
            make(**{option: None})


@pytest.mark.parametrize("options", [{"timeout": "1d"}, {"lease": "2d"}, {"overrun": "3h"}])
def test_a_setting_lifts_the_caps(options: dict[str, Any]) -> None:
    # contract: J1, L5
    with pytest.raises(DeclarationError, match=r"raise the setting job\.timeout_max_ms"):
        App(URL, max_attempts=1, timeout=5).job(**options)(nothing)
    app = App(URL, max_attempts=1, timeout=5, settings={"job": {"timeout_max_ms": 86_400_000}})
    job = app.job(transactional=True, **options)(nothing)
    with TestApp(app) as t:
        id = job.enqueue().id
        t.drain()
        assert t.jobs.get(id).state == "succeeded"


@pytest.mark.parametrize("value", [90, 90.0, timedelta(seconds=90), "90", "90s", "1.5m", "1m 30s", "90000ms"])
def test_every_duration_is_written_alike(value: Any) -> None:
    # contract: J1
    options = dict.fromkeys(("timeout", "lease", "overrun", "dedupe_for", "backoff"), value)
    job = JobGroup().job(**options)(nothing)
    spans = {job.timeout, job.lease, job.overrun, job.dedupe_for, job.backoff.delay(1), job.backoff.delay(9)}
    assert spans | {Retry(value).delay, Snooze(value).delay, Backoff(base=value).cap} == {timedelta(seconds=90)}
    assert Lease(value).seconds == 90


@pytest.mark.parametrize("wrong", ["ValueError", ValueError(), (ValueError, int)])
def test_retry_on_takes_exception_classes(wrong: Any) -> None:
    with pytest.raises(DeclarationError, match="only exception classes"):
        JobGroup().job(retry_on=wrong)(nothing)


def test_a_drain_can_leave_out_other_jobs_and_schedules() -> None:
    # contract: X1
    app = App(URL, max_attempts=1, timeout=5)
    plain, locked = app.job(name="plain")(nothing), app.job(name="locked", lock="one")(nothing)
    app.job(name="nightly", schedule="0 2 * * *")(nothing)
    with TestApp(app) as t:
        t.advance("3d")
        for job in (locked, plain, locked):
            job.enqueue()
        assert [t.drain(job=plain), t.drain(schedules=False), t.drain()] == [1, 2, 3]
