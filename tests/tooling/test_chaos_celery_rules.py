"""Each rule of `make chaos ARGS=--celery` passes a good run, and finds a planted violation."""

from collections.abc import Callable
from typing import Any

import pytest

from chaos.celery.rules import RULES, Story

Rows = list[dict[str, Any]]


def good_run() -> tuple[Rows, Rows]:
    """Return a chain whose first task is retried, one whose first task is killed, and a task that starts again."""

    def task(event: str, at: float, name: str, retries: int = 0) -> dict[str, Any]:
        process = {"acks_late": False, "seconds": 0.1, "host": "a", "pid": 7}
        return {"event": event, "at": at, "name": name, "retries": retries, **process}

    def chain(at: float, name: str, failures: int) -> dict[str, Any]:
        first, second = f"{name}/0", f"{name}/1"
        plan = {"after": {first: [], second: [first]}, "failures": {first: failures, second: 0}}
        return {"event": "workflow", "at": at, "is_sent": True, **plan}

    events = [
        {"event": "kill", "at": 20.1, "host": "a", "pid": 7},
        *(task("start", 3, "w/1"), task("end", 3.1, "w/1")),
        *(task("start", 2, "w/0", 1), task("end", 2.1, "w/0", 1)),
        *(task("start", 1, "w/0"), task("end", 1.1, "w/0")),
        task("start", 20, "x/0"),
        *(chain(0, "w", 1), chain(19, "x", 0)),
        *(task("start", at, "y/0") | {"acks_late": True, "pid": pid} for at, pid in ((40, 8), (48, 9))),
        {"event": "setup", "at": 0, "lease": 6},
    ]
    states = {"w-0:a": "succeeded", "w-0:1.1": "succeeded", "w-1:2.1": "succeeded", "x-0:b": "dead"}
    jobs = [
        {"id": id, "job": "early", "key": key, "state": state, "error_class": "WorkerLostError", "error_summary": None}
        for id, (key, state) in enumerate(states.items())
    ]
    return events, jobs


def violated(events: Rows, jobs: Rows) -> set[str]:
    return {rule.__name__ for rule in RULES if any(rule(Story(events, jobs)))}


def test_a_good_run_tests_each_rule_and_violates_none() -> None:
    assert violated(*good_run()) == set()
    assert all(list(rule(Story(*good_run()))) for rule in RULES)


def stop(process: str, at: float) -> dict[str, Any]:
    return {"event": "stop", "at": at, "host": "a", "process": process, "seconds": 9}


LATE_END = {"event": "end", "at": 52, "name": "y/0", "retries": 0, "pid": 8}


def test_a_stopped_sidecar_explains_a_death_and_a_stopped_main_process_an_overlap() -> None:
    events, jobs = good_run()
    assert violated([stop("sidecar", 20), *events[1:], stop("main", 41), LATE_END], jobs) == set()


@pytest.mark.parametrize(("kind", "rules"), [("reply-lost", {"deaths_have_a_cause"}), ("server-full", set())])
def test_a_lost_reply_does_not_explain_the_death_of_a_task_that_never_started(kind: str, rules: set[str]) -> None:
    events, jobs = good_run()
    events[0] = {"event": "fault", "kind": kind, "component": "network", "detail": "a", "start": 19, "at": 20}
    assert violated([each for each in events if each.get("name") != "x/0"], jobs) == rules


@pytest.mark.parametrize(("gap", "is_inconclusive"), [(1, False), (5, True)])
def test_a_run_with_many_stalls_is_inconclusive(gap: int, is_inconclusive: bool) -> None:
    events, jobs = good_run()
    events += [{"event": "beat", "at": at} for at in range(0, 60, gap)]
    assert Story(events, jobs).excused().is_inconclusive == is_inconclusive


PLANTED: dict[str, tuple[str, Callable[[Rows, Rows], object]]] = {
    "a follow-up is lost": ("no_task_is_lost", lambda events, _: events.__delitem__(slice(1, 3))),
    "a retry is lost": ("no_task_is_lost", lambda events, _: events.__delitem__(slice(1, 5))),
    "a killed task counts as a success": ("no_task_is_lost", lambda _, jobs: jobs[3].update(state="succeeded")),
    "a death without a kill": ("deaths_have_a_cause", lambda events, _: events.pop(0)),
    "another child was killed": ("deaths_have_a_cause", lambda events, _: events[0].update(pid=8)),
    "another worker was killed": ("deaths_have_a_cause", lambda events, _: events[0].update(host="b", pid=None)),
    "the kill came long before": ("deaths_have_a_cause", lambda events, _: events[0].update(at=10)),
    "a death without an error": ("deaths_have_a_cause", lambda _, jobs: jobs[3].update(error_class=None)),
    "only the main process was stopped": ("deaths_have_a_cause", lambda e, _: e.__setitem__(0, stop("main", 20))),
    "a task outlives its sidecar": ("no_task_overlaps_itself", lambda e, _: e.extend([stop("sidecar", 41), LATE_END])),
    "a second start": ("early_tasks_start_once", lambda events, _: events.append(events[1] | {"at": 4})),
    "a follow-up overtakes": ("follow_ups_wait", lambda events, _: events[1].update(at=2.05)),
    "a retry overtakes": ("follow_ups_wait", lambda events, _: events[3].update(at=1.05)),
    "a job stays": ("the_queue_drains", lambda _, jobs: jobs[2].update(state="running")),
}


@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_violation_is_found(name: str) -> None:
    rule, plant = PLANTED[name]
    events, jobs = good_run()
    plant(events, jobs)
    assert violated(events, jobs) == {rule}


def test_each_rule_has_a_planted_violation() -> None:
    assert {rule for rule, _ in PLANTED.values()} == {rule.__name__ for rule in RULES}
