"""The rules for Celery's tasks. They import nothing of Rowlock and Celery.

`PYTHONPATH=tests python -m chaos.celery.rules FOLDER` checks a finished run again.
"""

import itertools
import json
import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from chaos.causes import ALL_CLIENTS, BRIEF, Excused

Event = dict[str, Any]
Findings = Iterator[str | None]
"""A rule yields None for each case that is in order, and a sentence for each violation."""
STALL = 2.0
"""A gap between two beats that is this long can have cost a lease."""
CLAIM = 2.0
"""The seconds that a job may be held before its task starts, or after it has ended, without a stall."""


class Story:
    """What the sender, the tasks and the injectors have logged, and the jobs at the end."""

    def __init__(self, events: Iterable[Event], jobs: list[Event]) -> None:
        self.events: dict[str, list[Event]] = defaultdict(list)
        self.tries: dict[tuple[str, str, int], list[Event]] = defaultdict(list)
        for event in sorted(events, key=lambda each: each["at"]):
            self.events[event["event"]].append(event)
            if event["event"] in ("start", "end"):
                self.tries[event["event"], event["name"], event["retries"]].append(event)
        self.all_jobs = jobs
        self.jobs: dict[str, list[Event]] = defaultdict(list)
        """The jobs of each task, one for each try."""
        for job in sorted(jobs, key=lambda each: each["id"]):
            self.jobs[(job["key"] or "").rpartition(":")[0].replace("-", "/")].append(job)
        self.failures = {name: n for each in self.events["workflow"] for name, n in each["failures"].items()}

    @classmethod
    def load(cls, folder: Path) -> Story:
        lines = [line for file in (folder / "effects").iterdir() for line in file.read_text().splitlines()]
        return cls(map(json.loads, lines), json.loads((folder / "jobs.json").read_text()))

    def ends(self, name: str) -> list[Event]:
        """Return the ends of a task's last try."""
        return self.tries["end", name, self.failures[name]]

    def is_dead(self, name: str) -> bool:
        return any(job["state"] == "dead" for job in self.jobs[name])

    def disturbances(self, *, has_started: bool = True) -> Iterator[tuple[float, float, str | None, int | None]]:
        """Yield what can kill a task: its start and end, and the host and process that it is limited to."""
        for kill in self.events["kill"]:
            yield kill["at"], kill["at"] + 1, kill["host"], kill["pid"]
        for fault in self.events["fault"] + self.events["missed"]:
            if not has_started and fault["kind"] in BRIEF:  # the worker must find a claim whose reply was lost
                continue
            if fault["component"] in ("database", "network"):  # a worker needs a while to recover
                host = fault["detail"] if fault["component"] == "network" and fault["detail"] != ALL_CLIENTS else None
                yield fault["start"], fault["at"] + self.events["setup"][0]["lease"], host, None
        for stop in self.events["stop"]:  # while only the main process is stopped, tasks keep their leases
            if stop["process"] == "sidecar" and stop["seconds"] > STALL:
                yield stop["at"], stop["at"] + stop["seconds"] + 1, stop["host"], None
        yield from self.stalls()

    def stalls(self) -> Iterator[tuple[float, float, None, None]]:
        """Yield the times in which the machine or the database didn't answer."""
        for before, after in itertools.pairwise(each["at"] for each in self.events["beat"]):
            if after - before > STALL:
                yield before, after, None, None

    def excused(self) -> Excused:
        """Ask for each second of each host what would have excused the death of any of its tasks."""
        stalls, beats = list(self.stalls()), [int(each["at"]) for each in self.events["beat"]] or [0]
        faults = [each for each in self.disturbances() if each not in stalls]
        hosts = {each["host"] for each in self.events["start"]}
        seconds = set(itertools.product(hosts, range(beats[0], beats[-1])))
        by_faults, by_stalls = (
            {
                (host, at)
                for since, until, only, pid in causes
                for host, at in seconds
                if since - CLAIM <= at <= until + CLAIM and only in (None, host) and not pid
            }
            for causes in (faults, stalls)
        )
        return Excused(len(by_faults), len(by_stalls - by_faults), len(seconds - by_faults - by_stalls))


def no_task_is_lost(story: Story) -> Findings:
    """Every task, retry and follow-up has run or is dead, unless a task before it is dead"""
    for workflow in story.events["workflow"]:
        for name, earlier in workflow["after"].items() if workflow["is_sent"] else ():
            if all(story.ends(each) and not story.is_dead(each) for each in earlier):
                states = [job["state"] for job in story.jobs[name]]
                yield None if story.ends(name) or story.is_dead(name) else f"{name} didn't run; its jobs are {states}"


def deaths_have_a_cause(story: Story) -> Findings:
    """A job is dead only after a kill, an outage or a stall that has reached it, and it says why"""
    # A broken connection doesn't explain the death of a task that never started.
    for name, jobs in list(story.jobs.items()):
        for retries, job in enumerate(jobs):
            if job["state"] != "dead":
                continue
            if name not in story.failures:
                yield f"job {job['id']} ({job['job']}) is dead, although it may run again"
                continue
            if starts := story.tries["start", name, retries]:
                start, ends = starts[-1], story.tries["end", name, retries]
                has_ended = ends and ends[-1]["at"] > start["at"]
                until = ends[-1]["at"] + CLAIM if has_ended else start["at"] + start["seconds"] + 2 * CLAIM
                is_explained = any(
                    since <= until and end >= start["at"] - CLAIM and host in (None, start["host"])
                    for since, end, host, pid in story.disturbances()
                    if pid in (None, start["pid"])
                )
            else:  # it was claimed after the try before it, or after its workflow was sent
                before = [each for each in story.events["workflow"] if name in each["after"]]
                before += story.tries["end", name, retries - 1]
                disturbances = story.disturbances(has_started=False)
                is_explained = any(end >= before[-1]["at"] - CLAIM for _, end, _, _ in disturbances)
            says_why = job["error_class"] or job["error_summary"]
            yield None if is_explained and says_why else f"{name} is dead without a cause: {job}"


def early_tasks_start_once(story: Story) -> Findings:
    """No try of a task without acks_late starts twice"""
    for (event, name, retries), starts in story.tries.items():
        if event == "start" and starts and not starts[0]["acks_late"]:
            yield None if len(starts) == 1 else f"try {retries} of {name} started {len(starts)} times"


def no_task_overlaps_itself(story: Story) -> Findings:
    """A try starts again only after its process has stopped, unless the main process couldn't stop it"""
    for (event, name, retries), starts in list(story.tries.items()):
        for first, again in itertools.pairwise(starts if event == "start" else ()):
            ends = [end["at"] for end in story.tries["end", name, retries] if end["pid"] == first["pid"]]
            overlaps = first["pid"] != again["pid"] and any(at > again["at"] for at in ends[:1])
            helpless = [(since, until, first["host"]) for since, until, _, _ in story.stalls()]
            helpless += [(each["at"], each["at"], each["host"]) for each in story.events["kill"] if not each["pid"]]
            stops = (each for each in story.events["stop"] if each["process"] == "main")
            helpless += [(each["at"], each["at"] + each["seconds"], each["host"]) for each in stops]
            is_explained = any(
                since <= again["at"] and until >= first["at"] and host == first["host"]
                for since, until, host in helpless
            )
            yield f"try {retries} of {name} ran twice at once" if overlaps and not is_explained else None


def follow_ups_wait(story: Story) -> Findings:
    """A retry, the next task of a chain, and a callback start only after the tasks before them have ended"""
    for workflow in story.events["workflow"]:
        for name, earlier in workflow["after"].items():
            before = [story.ends(each) for each in earlier]
            for retries in range(story.failures[name] + 1):
                if before and (starts := story.tries["start", name, retries]):
                    ended = max(ends[0]["at"] if ends else math.inf for ends in before)
                    yield None if ended < starts[0]["at"] else f"try {retries} of {name} started too early"
                before = [story.tries["end", name, retries]]


def the_queue_drains(story: Story) -> Findings:
    """After the last fault, every job ends, except the check of a chord"""
    for failure in story.events["failure"]:
        yield failure["detail"]
    for job in story.all_jobs:
        if job["job"] != "celery.chord_unlock":
            yield None if job["state"] in ("succeeded", "dead") else f"job {job['id']} is still {job['state']}"


RULES = (
    no_task_is_lost,
    deaths_have_a_cause,
    early_tasks_start_once,
    no_task_overlaps_itself,
    follow_ups_wait,
    the_queue_drains,
)


def report(folder: Path) -> int:
    """Print the verdicts, and save them. Return the exit code."""
    story, lines, total = Story.load(folder), [f"{'':10} {'cases':>8}"], 0
    for rule in RULES:
        cases = list(rule(story))
        violations = [each for each in cases if each]
        total += len(violations)
        status = "FAILED" if violations else "ok" if cases else "NOT TESTED"
        lines.append(f"{status:<10} {len(cases):>8,}  {rule.__name__}: {rule.__doc__}")
        lines += [f"{'':21}- {violation}" for violation in violations[:5]]
    [setup], faults = story.events["setup"], len(story.events["fault"])
    counts = f"{len(story.all_jobs):,} jobs, {faults:,} faults, {total:,} violations"
    text = "\n".join([*lines, "", f"{setup['database']}, seed {setup['seed']}: {counts}", *story.excused().lines()])
    (folder / "report.txt").write_text(text)
    print(f"\n{text}\nReport: {folder / 'report.txt'}")
    return int(total > 0)


if __name__ == "__main__":
    sys.exit(report(Path(sys.argv[1])))
