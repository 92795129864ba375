"""The checker of `make chaos` accepts a correct history, and catches a planted violation of each rule."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chaos import checker, report
from chaos.history import History
from chaos.rules.base import at_most

WORKER = "host:7-abc"
DEFAULTS = {"max_attempts": 3, "timeout": 60, "lease": 2, "queue": "default", "priority": 100}
DEBOUNCE = {"key": "d", "debounce": 1, "debounce_max": 3}
SETUP = {
    "database": "SQLite",
    "database_time": 5,
    "seed": 1,
    "omissions": [],
    "fault_kinds": {"worker-sigkill": "worker-1"},
    "lease": 2,
    "wait": 1,
    "beat": 0.25,
    "backoff": [1, 1],
    "shutdown": 0.5,
    "spot_checks": ["delays"],
    "queues": {"one": 1},
    "defaults": DEFAULTS,
    "jobs": {
        "lock.async": DEFAULTS | {"lock": "{account}"},
        "lock.thread": DEFAULTS | {"lock": "{account}"},
        "lock.ordered": DEFAULTS | {"lock": "events:{account}", "ordered": True},
        "keyed.window": DEFAULTS | {"dedupe_for": 4},
        "retry.async": DEFAULTS | {"backoff": [1, 2]},
        "timeout.overrun": DEFAULTS | {"timeout": 1, "overrun": 1, "on_thread": True},
        "never_twice": DEFAULTS | {"max_attempts": 1},
        "result.async": DEFAULTS | {"keep_result": 5},
    },
    "limits": {"two": {"concurrency": 2}, "each": {"concurrency": 1, "per": "x"}, "rate": {"rate": 1, "every": 5}},
    "schedules": {
        "all": {"period": 10, "catch_up": "all", "overlap": "allow"},
        "latest": {"period": 10, "catch_up": "latest", "overlap": "allow"},
        "skip": {"period": 10, "catch_up": "all", "overlap": "skip"},
    },
    "queue_tables": {
        "chaos_lease": {"form": "lease", "transactional": True},
        "chaos_advisory_lock": {"form": "advisory_lock", "transactional": True},
        "chaos_fifo": {"form": "lease", "fifo": True},
        "chaos_mail": {"form": "lease", "max_attempts": 1, "dead_letter": "chaos_dead_mail"},
    },
}


def call(sent: float, answer: object = None, error: str | None = None) -> dict:
    return {"sent": sent, "answered": sent + 0.01, "answer": answer, "error": error}


class Evidence:
    """The log and the tables of a small, correct run. An item's request and execution have the item's id.

    Worker 7 works throughout. Worker 9 is killed at second 100, and loses an attempt.
    """

    def __init__(self) -> None:
        names = ["rowlock_job", "rowlock_attempt", "rowlock_result", "chaos_commit", "chaos_effect", "chaos_dead_mail"]
        names += ["chaos_message", "chaos_receipt", "chaos_old_receipt", "rowlock_step", "rowlock_signal"]
        self.tables: dict[str, list[dict]] = {name: [] for name in (*names, *SETUP["queue_tables"])}
        self.events: list[dict] = []
        self.rows: dict[str, dict] = {}
        self.log("setup", 5, **SETUP)
        self.log("clock", 5, sent=5, database_time=5)
        self.log("faults_begin", 50)
        self.fault("worker-sigkill", "worker-2", 100)
        self.log("drain", 200, database_time=35)
        self.log("finish", 210)
        for number in range(840):
            self.log("beat", number / 4, worker=7, host="worker-1", cpu_wait=0)
        self._jobs()
        self._ownership()
        self._limits_and_keys()
        self._batches_and_schedules()
        self._operations()
        self._rows()
        self._spot_checks()
        self._chat()
        self._sagas()
        self._steps()

    def _jobs(self) -> None:
        self.add("plain", "plain.1", 10, 20)
        self.add("delayed", "plain.1", 10, 11, at=8, delay=2)
        self.add("effect", "transactional.thread", 10, 11)
        self.request("undone", "plain.1", mode="rollback", ack=False)
        self.request("unknown", "plain.1", ack=False)
        self.add("urgent", "ordered", 10, 11, priority=1, queue="one")
        self.add("patient", "ordered", 11, 12, priority=2, queue="one")
        self.join("urgent", "patient")
        self.add("retried", "retry.async", 12, 13, attempt=2, script=["fail"])
        self.fail("retried", 10, 11)
        self.add("hung", "timeout.async", 12, 12.5, attempt=2, script=["hang"], timeout=1)
        self.fail("hung", 10, 11, "stopped", "timed_out")
        self.add("overrun", "timeout.overrun", 15, 15.5, attempt=2, script=["hang"])
        self.fail("overrun", 10, 14, "returned", "timed_out")
        self.add("expired", "plain.1", 6, 11, expires=1)
        self.cancel("expired")

    def _ownership(self) -> None:
        self.add("result", "result.async", 104, 105, attempt=2)
        self.lose("result", 99, 103, worker=9)
        self.add("handed back", "plain.1", 103, 104)
        self.execute("interrupted", "handed back", 101, 102, worker=8, outcome="stopped")
        claim = {"job_id": self.rows["handed back"]["id"], "attempt": 1, "worker": "host:8-abc"}
        self.insert("rowlock_attempt", **claim, outcome="interrupted", started_at=101, ended_at=102)
        self.log("sigterm", 101.5, worker=8)
        self.log("marks", 101.7, jobs=[[claim["job_id"], "running", "marked", claim["worker"]]])
        self.add("once", "never_twice", 99, 103)
        self.rows["once"].update(state="dead")
        self.lose("once", 99, 103, worker=9)
        for event in ("start", "end", "settled"):
            self.events.remove(self.event(event, "once"))
        self.add("cut off", "plain.1", 154, 155, attempt=2)
        self.lose("cut off", 150, 153)
        self.log("renewals", 151.5, leases=[[self.rows["cut off"]["id"], 150, 153]])
        self.fault("connection-reset", "network", 151, "worker-1")
        self.fault("claim-reply-lost", "network", 130, "worker-1")

    def _limits_and_keys(self) -> None:
        self.add("lock1", "lock.async", 103, 104, account=1)
        self.add("lock2", "lock.thread", 104, 105, account=1, attempt=2)
        self.lose("lock2", 99, 103.5, worker=9)  # it ran beside lock1, but without a lease
        self.add("lock3", "lock.async", 103, 105, account=2)
        self.add("event1", "lock.ordered", 12, 13, account=1)
        self.add("event2", "lock.ordered", 13, 14, account=1)
        self.join("event1", "event2")
        self.rows["event2"]["created_at"] = 12
        self.add("late event", "lock.ordered", 15, 16, at=5.5, account=1)
        self.event("ack", "late event")["at"] = 14.5  # it was enqueued first, and committed last
        for account in (1, 2):
            self.add(f"two{account}", "limit.two", 10, 11, account=account)
            self.add(f"each{account}", "limit.each", 10, 11, account=account)
            self.add(f"rate{account}", "limit.rate", 5 + 5 * account, 20, account=account)
        self.add("key", "keyed.plain", 10, 11, key="k")
        self.duplicate_of("key", 10.5)
        self.add("window", "keyed.window", 10, 11, at=10, key="k")
        self.duplicate_of("window", 13)
        self.request("superseded", "debounced", 8, **DEBOUNCE)
        self.add("newest", "debounced", 10, 11, at=9, **DEBOUNCE)

    def _batches_and_schedules(self) -> None:
        self.add("member", "plain.1", 10, 11)
        self.add("callback", "transactional.callback", 12, 13)
        self.event("start", "callback")["counts"] = {"succeeded": 1, "dead": 0}
        self.event("request", "callback")["kind"] = "batch"
        self.join("callback", "member")
        for name, times in {"all": (10, 20, 30), "latest": (10, 30), "skip": (10, 30)}.items():
            for at in times:
                self.store(f"{name}{at}", name, at, at + 1)
        times = {"put": 9.5, "replace": 11.5, "pause": 12.5, "resume": 14.5, "delete": 15.5}
        self.log("schedule", 16, name="s", **{step: call(at) for step, at in times.items()})
        for at in (10, 11, 12, 15):
            self.tick(at, 1 if at < 12 else 2)

    def _operations(self) -> None:
        self.add("cancelled", "plain.1", 10, 11)
        self.cancel("cancelled")
        self.log("cancel", 9, id="cancelled", item="cancelled", **call(9, "cancelled"))
        self.add("replayed", "plain.1", 10, 11)
        self.fail("replayed", 7, 8, "dead", "dead")
        self.log("requeue", 9, item="replayed", **call(9, 1))
        self.add("paused", "plain.1", 10, 11)
        self.add("free", "plain.1", 7, 8)
        self.log("gate", 9, name="its queue was paused", items=["paused"], free="free", start=5, end=9)
        self.log("result", 106, id="result", item="result", **call(106, "result"))
        self.add("just finished", "retained", 10, 13)
        self.log("aged", 12, item="just finished", days=8, finished=False, **call(12))
        for item, days in {"young": 6, "old": 8}.items():
            self.add(item, "retained", 10, 11)
            self.log("aged", 12, item=item, days=days, finished=True, **call(12))
            self.log("old_row", 12, table="chaos_receipt", item=item, days=days, status="sent", **call(12))
        self.delete("old")
        self.insert("chaos_receipt", item="young")
        self.insert("chaos_old_receipt", item="old")

    def _rows(self) -> None:
        self.add("row", "chaos_lease", 10, 11)
        self.add("advisory", "chaos_advisory_lock", 10, 11, account=1)
        self.add("first", "chaos_fifo", 10, 11, attempt=2, account=1)
        self.execute("failed first", "first", 6.5, 7, outcome="fail")
        self.add("second", "chaos_fifo", 11, 12, account=1)
        self.join("first", "second")
        self.add("poison", "chaos_mail", 10, 11)
        self.event("end", "poison")["outcome"] = "fail"
        self.tables["chaos_dead_mail"].append(self.tables["chaos_mail"].pop())

    def _spot_checks(self) -> None:
        finding = {"what": "the state", "got": "'dead'", "wanted": "'dead'", "holds": True, "at": 11}
        self.log("spot_check", 12, name="delays", start=10, findings=[finding], never=None, is_complete=True)
        self.rows["spot"] = {"id": 400, "job": "spot.act", "payload": "", "claimed_at": 10}
        self.tables["rowlock_job"].append(self.rows["spot"])
        self.log("held", 12, why="a snooze", claims=[[400, 10]], allowed=0, seconds=3000)

    def _chat(self) -> None:
        row = {"id": 600, "job": "steps.chat", "payload": '{"item": "chat"}', "state": "succeeded"}
        self.insert("rowlock_job", **row, created_at=9, finished_at=14)
        self.heard = {"job_id": 600, "value": '["heard"]'}
        self.tables["rowlock_result"].append(self.heard)
        self.tables["rowlock_signal"].append({"job_id": 600, "status": "reported", "value": '"late"'})
        for value in ("heard", "late"):
            self.log("said", 10, item="chat", value=value, job_id=600)

    def _sagas(self) -> None:
        """One succeeds, one is cancelled with its child, one misses its deadline, and one is dead after a deploy."""
        self.saga("done", "succeeded", "do a")
        self.note("done", 10, "added a", "step a", "returned")
        self.saga("trip", "cancelled", "do a", "do b", "drop b", "children c short")
        self.note("trip", 10, "added a", "step a", "added b", "step b", "dropping b", "dropped b", "added c")
        self.saga("trip/0", "cancelled", "do a", "hold b")
        self.note("trip/0", 11, "added a", "step a")
        self.note("trip", 12, "cancel", "cancelled")
        self.note("trip/0", 103, "undoing a", "undone a")
        self.note("trip", 104, "undoing c", "undone c", "undoing a", "undone a")
        self.note("trip/0", 106, "step b", token="frozen")
        claim = {"job_id": self.rows["trip/0"]["id"], "attempt": 1, "token": "frozen", "worker": "host:9-abc"}
        self.insert("rowlock_attempt", **claim, outcome="lost", error_class=None, started_at=99, ended_at=102)
        self.saga("overdue", "cancelled", "do a", "deadline", "overrun", "do b")
        self.rows["overdue"].update(error_category="missed_deadline")
        self.note("overdue", 10, "added a", "step a", "deadline")
        self.note("overdue", 15, "undoing a", "undone a")
        self.saga("renamed", "dead", "renamed a", "signal")
        self.note("renamed", 10, "attempt", "added a", "step a", "waits", code="0")
        self.note("renamed", 12, "attempt", code="1")
        self.halt("renamed", "StepError")
        self.log("saga_status", 205, count=1)

    def saga(self, item: str, state: str, *script: str) -> None:
        payload = json.dumps({"item": item, "script": script})
        self.rows[item] = row = {"id": 700 + len(self.rows), "job": "steps.saga.thread", "payload": payload}
        row.update(state=state, max_attempts=100, created_at=9, finished_at=105, error_category=None)
        self.tables["rowlock_job"].insert(0, row)

    def note(self, item: str, start: float, *events: str, token: str = "valid", **fields: Any) -> None:
        """Add events to a saga's ledger, one after the other. Each is a kind, and may have a name."""
        fields |= {"item": item, "job_id": self.rows[item]["id"], "token": token, "attempt_start": start}
        for number, (kind, _, name) in enumerate(each.partition(" ") for each in events):
            self.log(f"saga_{kind}", start + number / 100, id=f"{item} {name}".strip(), name=name, **fields)

    def halt(self, item: str, error: str, category: str = "failed", *, has_begun: bool = False) -> None:
        self.note(item, 13, "halted", has_begun=has_begun, category=category, error=error)

    def _steps(self) -> None:
        self.log("order", 9, id="order", item="order", **call(9))
        for number, name in enumerate(("order", "sender", "sender", "part", "part", "part")):
            row = {"id": 500 + number, "job": f"steps.{name}", "payload": '{"item": "order"}', "state": "succeeded"}
            self.insert("rowlock_job", **row, created_at=9, finished_at=14)
        self.insert("rowlock_result", job_id=500, value=json.dumps(["v", "0", "1", "2", "early", "late"]))
        self.insert("chaos_effect", execution="booked", item="order")
        self.log("step_call", 10, item="order", attempt_start=9.5)
        self.log("step_result", 11, item="order", value="v")
        self.insert("rowlock_step", job_id=500, name="rest", until=13)
        self.log("step_sleep", 12, item="order")
        self.log("step_awake", 13, item="order")
        self.log("parent_cancel", 11, item="shipment", **call(11) | {"answer": "cancelled"})
        for number, (state, at) in enumerate((("succeeded", 10), ("cancelled", 11.5))):
            row = {"id": 650 + number, "job": "steps.parcel", "payload": '{"item": "shipment"}', "state": state}
            self.rows[f"{state} parcel"] = row | {"created_at": 9, "run_at": at, "claimed_at": at, "finished_at": 12}
            self.tables["rowlock_job"].insert(0, self.rows[f"{state} parcel"])

    def log(self, event: str, at: float, **fields: Any) -> None:
        self.events.append({"event": event, "at": at, **fields})

    def fault(self, kind: str, component: str, at: float, detail: str | None = None) -> None:
        self.log("fault", at + 1, id=kind, kind=kind, component=component, start=at, detail=detail or component)

    def stall(self, start: float, end: float) -> None:
        self.events = [each for each in self.events if each["event"] != "beat" or not start < each["at"] < end]

    def starve(self, start: float, end: float, share: float = 0.8) -> None:
        """Let worker 7 wait for a CPU for this share of the time, while the probe is on time."""
        for each in (each for each in self.events if each["event"] == "beat"):
            each["cpu_wait"] = share * max(0, min(each["at"], end) - start)

    def event(self, event: str, id: str | None) -> dict:
        return next(each for each in self.events if (each["event"], each.get("id")) == (event, id))

    def request(self, item: str, name: str, at: float = 6, mode="commit", ack=True, **fields: Any) -> None:
        kind, items = "rows" if name in SETUP["queue_tables"] else "jobs", [{"id": item, "name": name, **fields}]
        self.log("request", at, id=item, kind=kind, mode=mode, schema=None, items=items)
        if ack:
            self.log("ack", at, id=item, job_ids=[len(self.rows)], created=[True])

    def join(self, first: str, second: str) -> None:
        """Move the second item into the request of the first."""
        self.events.remove(request := self.event("request", second))
        self.event("request", first)["items"] += request["items"]

    def duplicate_of(self, item: str, at: float) -> None:
        row = self.rows[item]
        self.request(f"{item} at {at}", row["job"], at, key=row["key"])
        self.events[-1].update(job_ids=[row["id"]], created=[False])

    def execute(self, id: str, item: str, start: float, end: float, attempt=1, worker=7, outcome="returned") -> None:
        row = self.rows.get(item, {"id": 0, "job": "plain.1"})
        fields = {"name": row["job"], "job_id": row["id"], "attempt": attempt, "worker": worker, "run_at": start}
        self.log("start", start, id=id, item=item, key=row.get("key"), queue=row.get("queue"), **fields)
        self.log("end", end, id=id, outcome=outcome)

    def store(self, item: str, name: str, start: float, end: float, attempt: int = 1, **fields: Any) -> None:
        """Add a job or a row that succeeded."""
        self.rows[item] = row = {"id": len(self.rows) + 1, "job": name, "attempt": attempt}
        if name in SETUP["queue_tables"]:
            row.update(item=item, processed_at=end, run_at=None)
        else:
            row.update({column: fields.get(column, DEFAULTS.get(column)) for column in ("key", "queue", "priority")})
            row.update(payload=json.dumps({"item": item}), state="succeeded", claimed_by=WORKER)
            row.update(run_at=start, created_at=start, claimed_at=start, finished_at=end)
            row.update(expires_at=fields.get("expires") and 6 + fields["expires"])
            self.log("settled", end, id=item, name=name, job_id=row["id"], attempt=attempt, state="succeeded")
        self.tables.get(name, self.tables["rowlock_job"]).append(row)
        self.execute(item, item, start, end, attempt)
        if name.startswith("transactional.") or SETUP["queue_tables"].get(name, {}).get("transactional"):
            self.insert("chaos_effect", execution=item, item=item)
        if name.startswith("result."):
            self.insert("rowlock_result", job_id=row["id"], value=json.dumps(item), expires_at=end + 5)

    def add(self, item: str, name: str, start: float, end: float, attempt=1, at: float = 6, **fields: Any) -> None:
        self.store(item, name, start, end, attempt, **fields)
        self.request(item, name, at, **fields)

    def tick(self, at: int, version: int = 2) -> None:
        self.store(f"tick{at}", "run_time", at, at + 0.1)
        self.rows[f"tick{at}"]["payload"] = json.dumps({"schedule": "s", "version": version})

    def cancel(self, item: str) -> None:
        """Turn a job into one that was cancelled before it ran."""
        self.rows[item].update(state="cancelled", attempt=0, claimed_by=None, claimed_at=None)
        for event in ("start", "end", "settled"):
            self.events.remove(self.event(event, item))

    def fail(self, item: str, start: float, end: float, outcome="fail", stored="failed", worker=7) -> None:
        """Add a first attempt that didn't succeed."""
        self.execute(f"stale {item}", item, start, end, worker=worker, outcome=outcome)
        claim = {"job_id": self.rows[item]["id"], "attempt": 1, "worker": f"host:{worker}-abc"}
        self.insert("rowlock_attempt", **claim, outcome=stored, started_at=start, ended_at=end)

    def lose(self, item: str, start: float, end: float, worker: int = 7) -> None:
        self.fail(item, start, end, "returned", "lost", worker)

    def lose_new(self, start: float) -> None:
        """Add a job that worker 7 lost when its lease had ended."""
        self.add("x", "plain.1", start + 3, start + 4, attempt=2)
        self.lose("x", start, start + 2)

    def rescue(self, delay: float, *, count: int = 7, jobs: int = 1, is_down: bool = False) -> None:
        """Kill worker 9 `count` times with this many jobs, and rescue them `delay` seconds after their leases."""
        for at in range(60, 60 + count):
            self.fault("worker-sigkill", "worker-2", at)
            for item in (f"rescued {at} {delay} {number}" for number in range(jobs)):
                self.add(item, "plain.1", 95, 96, attempt=2)
                self.lose(item, at, at + 2 + delay, worker=9)
        for at in range(60, 60 if is_down else 95):
            self.add(f"meanwhile {at} {delay}", "plain.1", at, at + 0.1)

    def abandon_session(self, host: str) -> None:
        self.log("beat", 59, worker=9, host="worker-2", cpu_wait=0)
        self.fault("session-abandoned", "network", 66, host)

    def lose_claim(self) -> None:
        """Add a job whose first attempt never started, after a lost reply."""
        self.lose_new(131)
        for event in ("start", "end"):
            self.events.remove(self.event(event, "stale x"))

    def retry_despite_cancel(self) -> None:
        self.log("cancel", 10.5, item="retried", **call(10.5, "running"))
        self.event("end", "stale retried")["outcome"] = "retry"
        self.stall(10, 13)

    def attempt_of(self, item: str) -> dict:
        return next(row for row in self.tables["rowlock_attempt"] if row["job_id"] == self.rows[item]["id"])

    def insert(self, table: str, **row: Any) -> None:
        self.tables[table].append(row)

    def delete(self, item: str) -> None:
        self.tables["rowlock_job"].remove(self.rows[item])

    def duplicate(self, item: str) -> None:
        self.insert("rowlock_job", **self.rows[item] | {"id": 999})

    def snapshot(self) -> dict[str, list[dict]]:
        """Return the tables, with the columns that most rows here leave out."""
        omitted = {"rowlock_job": {"in_shutdown": None}, "rowlock_attempt": {"token": None}}
        return {name: [omitted.get(name, {}) | row for row in rows] for name, rows in self.tables.items()}

    def history(self) -> History:
        return History(self.events, self.snapshot())


PLANTED: dict[str, Callable[[Evidence], object]] = {
    "completion: an acknowledged job is missing": lambda e: e.delete("plain"),
    "completion: a commit without a reply has no job": lambda e: e.insert("chaos_commit", request="unknown"),
    "completion: a job exists twice": lambda e: e.duplicate("plain"),
    "completion: a job is stuck": lambda e: e.rows["plain"].update(state="running"),
    "completion: a job is blocked": lambda e: e.rows["plain"].update(state="blocked"),
    "completion: a job is dead with attempts left": lambda e: e.rows["plain"].update(state="dead"),
    "completion: too many attempts": lambda e: e.rows["plain"].update(attempt=4),
    "completion: cancelled by nobody": lambda e: e.cancel("plain"),
    "queue_tables: a row is stuck": lambda e: e.rows["row"].update(processed_at=None),
    "delivery: a job that nobody enqueued": lambda e: e.store("x", "plain.1", 10, 11),
    "delivery: another job's arguments": lambda e: e.event("start", "plain").update(item="member"),
    "delivery: another handler": lambda e: e.event("start", "plain").update(name="plain.2"),
    "delivery: another schema": lambda e: e.event("start", "plain").update(schema="b"),
    "delivery: another queue": lambda e: e.event("start", "plain").update(queue="b"),
    "delivery: another priority": lambda e: e.rows["plain"].update(priority=1),
    "timestamps: claimed after the start": lambda e: e.rows["plain"].update(claimed_at=11),
    "timestamps: finished before the return": lambda e: e.rows["plain"].update(finished_at=19),
    "delays: too early, although run_at agrees": lambda e: e.add("x", "plain.1", 10, 11, at=9, delay=2),
    "delays: before its run_at": lambda e: e.add("x", "plain.1", 10, 11, run_at=11),
    "delays: too late": lambda e: e.add("x", "plain.1", 10, 11, delay=2),
    "delays: due too early, but started late": lambda e: e.event("start", "delayed").update(run_at=9),
    "delays: claimed before it was due": lambda e: e.rows["delayed"].update(claimed_at=9.9),
    "priorities: overtaken": lambda e: e.rows["patient"].update(claimed_at=9),
    "slots: one too many": lambda e: e.add("x", "plain.1", 10, 11, queue="one"),
    "retries: no backoff after a timeout": lambda e: e.event("start", "hung").update(run_at=11),
    "retries: due too early, but started late": lambda e: e.event("start", "retried").update(run_at=11.5),
    "retries: too long a backoff": lambda e: e.event("start", "retried").update(run_at=14),
    "retries: after Dead": lambda e: e.event("end", "stale retried").update(outcome="dead"),
    "retries: a snooze is counted": lambda e: e.event("end", "stale retried").update(outcome="snooze"),
    "retries: a crash isn't counted": lambda e: e.rows["result"].update(attempt=1),
    "timeouts: a late success": lambda e: e.event("end", "hung").update(at=13.1),
    "timeouts: finished work is repeated": lambda e: e.event("setup", None).update(
        jobs=SETUP["jobs"] | {"timeout.overrun": DEFAULTS | {"timeout": 1, "on_thread": True}}
    ),
    "timeouts: not stopped": lambda e: e.event("end", "stale hung").update(at=15),
    "timeouts: stopped early": lambda e: e.attempt_of("hung").update(ended_at=10.5),
    "overruns: a retry beside the thread": lambda e: e.attempt_of("overrun").update(ended_at=12),
    "overruns: an endless wait": lambda e: (
        e.event("end", "stale overrun").update(at=25),
        e.attempt_of("overrun").update(ended_at=25),
    ),
    "completion: a thread is given up early": lambda e: e.rows["overrun"].update(state="dead", attempt=1),
    "expiry: claimed late": lambda e: e.add("x", "plain.1", 10, 11, expires=1),
    "expiry: claimed late during a fault": lambda e: e.add("x", "plain.1", 151, 152, expires=1),
    "expiry: stored too late": lambda e: e.rows["expired"].update(expires_at=8),
    "expiry: retried": lambda e: (
        e.event("request", "retried")["items"][0].update(expires=60),
        e.rows["retried"].update(expires_at=66),
    ),
    "shutdowns: no time to finish": lambda e: e.event("sigterm", None).update(at=101.9),
    "one_attempt: a second start": lambda e: e.execute("again", "once", 104, 105),
    "marks: on a finished job": lambda e: e.rows["plain"].update(in_shutdown=1),
    "marks: on a pending job": lambda e: e.log("marks", 102.5, jobs=[[1, "pending", None, "host:8-abc"]]),
    "marks: without a shutdown": lambda e: e.log("marks", 102.5, jobs=[[1, "running", "next", WORKER]]),
    "marks: counted as a crash": lambda e: e.attempt_of("handed back").update(outcome="lost", token="marked"),
    "leases: a last one that outlasts the exit": lambda e: (
        e.log("exit", 101.6, worker=8),
        e.log("renewals", 103, leases=[[e.rows["handed back"]["id"], 101, 132]]),
    ),
    "leases: too long": lambda e: e.log("renewals", 11, leases=[[e.rows["plain"]["id"], 10, 15]]),
    "leases: a long last one": lambda e: e.log("renewals", 103, leases=[[e.rows["handed back"]["id"], 101, 133]]),
    "leases: shortened by a renewal": lambda e: e.log("renewals", 11, leases=[[e.rows["plain"]["id"], 10, 11.5]]),
    "rescues: 20 s late": lambda e: e.rescue(20),
    "rescues: 6 s late": lambda e: e.rescue(6),
    "rescues: late, unless the worker is certainly dead": lambda e: (e.rescue(20), e.rescue(-1, count=9)),
    "rescues: late, and another worker's session is open": lambda e: (e.rescue(20), e.abandon_session("worker-1")),
    "spot_checks: a wrong answer": lambda e: e.event("spot_check", None)["findings"][0].update(holds=False),
    "spot_checks: no answer": lambda e: e.event("spot_check", None).update(never="job 1 ends"),
    "long_waits: a job is claimed": lambda e: e.rows["spot"].update(claimed_at=199),
    "long_waits: a job is gone": lambda e: e.delete("spot"),
    "expiry: cancelled early": lambda e: e.rows["expired"].update(finished_at=6.5),
    "settlements: one attempt ran twice": lambda e: e.execute("x", "plain", 9, 12),
    "settlements: twice before the shutdown": lambda e: e.event("sigterm", None).update(at=130),
    "settlements: a success is dropped": lambda e: e.event("settled", "result").update(attempt=1),
    "leases: taken during the first lease": lambda e: (e.lose_new(150), e.attempt_of("x").update(ended_at=151)),
    "leases: taken after a renewal": lambda e: e.attempt_of("cut off").update(ended_at=152.5),
    "causes: no fault": lambda e: e.events.remove(e.event("fault", "connection-reset")),
    "causes: a fault of another client": lambda e: e.event("fault", "connection-reset").update(detail="worker-2"),
    "causes: a fault of another worker": lambda e: e.lose_new(100),
    "causes: a fault long ago": lambda e: e.lose_new(180),
    "causes: a clock jumped": lambda e: (e.lose_new(180), e.fault("clock-skew", "clocks", 180)),
    "quiet: a lost lease": lambda e: e.lose_new(30),
    "quiet: a row ran twice": lambda e: e.execute("x", "first", 8, 9),
    "quiet: beside a timed-out attempt": lambda e: e.event("end", "stale hung").update(at=12.5),
    "rollback: the job ran": lambda e: e.execute("x", "undone", 10, 11),
    "rollback: a job outlived its failed transaction": lambda e: e.store("unknown", "plain.1", 10, 11),
    "transactional_effects: twice": lambda e: e.insert("chaos_effect", execution="x", item="effect"),
    "transactional_effects: twice for a row": lambda e: e.insert("chaos_effect", execution="x", item="row"),
    "transactional_effects: never": lambda e: e.tables["chaos_effect"].pop(0),
    "transactional_effects: of a failed handler": lambda e: e.event("end", "effect").update(outcome="fail"),
    "transactional_effects: despite a raised Dead": lambda e: e.event("end", "effect").update(outcome="dead"),
    "fencing: a stale result": lambda e: e.tables["rowlock_result"][0].update(value='"stale result"'),
    "fencing: no result": lambda e: e.tables["rowlock_result"].clear(),
    "fencing: a result of a dead job": lambda e: e.rows["result"].update(state="dead"),
    "fencing: the owner never returned": lambda e: e.events.remove(e.event("end", "result")),
    "fencing: another worker's claim": lambda e: e.rows["plain"].update(claimed_by="host:77-abc"),
    "fencing: success of a lost attempt": lambda e: e.lose("plain", 10, 13),
    "fencing: a later attempt": lambda e: e.execute("x", "plain", 21, 22, attempt=2),
    "fencing: success after a long pause": lambda e: e.log("pause", 19, worker=7, start=14),
    "fencing: a stale effect of a row": lambda e: e.execute("x", "row", 10.5, 12, attempt=2),
    "locks: claims overlap": lambda e: e.rows["lock2"].update(claimed_at=103.9),
    "locks: handlers overlap": lambda e: e.event("start", "lock2").update(at=103.9),
    "locks: within the lease of a lost attempt": lambda e: e.attempt_of("lock2").update(started_at=102),
    "locks: within its renewed lease": lambda e: e.log("renewals", 102, leases=[[e.rows["lock2"]["id"], 99, 104]]),
    "locks: advisory": lambda e: e.add("x", "chaos_advisory_lock", 10.5, 12, account=1),
    "ordered_locks: overtakes": lambda e: e.add("x", "lock.ordered", 11.2, 11.8, at=7, account=1),
    "ordered_locks: within one enqueue": lambda e: e.event("request", "event1")["items"].reverse(),
    "limits: concurrency": lambda e: e.add("x", "limit.two", 10.5, 12, account=3),
    "limits: per account": lambda e: e.add("x", "limit.each", 10.5, 12, account=1),
    "limits: rate": lambda e: e.add("x", "limit.rate", 19.9, 21, account=1),
    "keys: two active jobs": lambda e: e.add("x", "keyed.plain", 10.5, 12, key="k"),
    "keys: a duplicate of nothing": lambda e: e.request("x", "keyed.plain", key="other"),
    "keys: a duplicate of a finished job": lambda e: e.duplicate_of("key", 12),
    "keys: a duplicate after the window": lambda e: e.duplicate_of("window", 15),
    "keys: a new job within the window": lambda e: e.add("x", "keyed.window", 13, 14, at=13, key="k"),
    "debounce: due too early": lambda e: e.event("start", "newest").update(run_at=9.5),
    "debounce: after debounce_max": lambda e: e.event("start", "newest").update(run_at=13),
    "debounce: the newest is dropped": lambda e: e.request("x", "debounced", 10.5, **DEBOUNCE),
    "debounce: older arguments win": lambda e: e.store("superseded", "debounced", 12, 13, key="d"),
    "debounce: the successor overlaps": lambda e: e.add("x", "debounced", 10.5, 12, at=9.5, **DEBOUNCE),
    "batches: no callback": lambda e: e.delete("callback"),
    "batches: two callbacks": lambda e: e.duplicate("callback"),
    "batches: an early callback": lambda e: e.rows["member"].update(finished_at=12.5),
    "batches: early, although the tables agree": lambda e: e.event("end", "member").update(at=12.5),
    "batches: wrong counts": lambda e: e.event("start", "callback")["counts"].update(dead=1),
    "accepted_signals: lost": lambda e: e.log("said", 10, item="chat", value="lost", job_id=600),
    "accepted_signals: not reported": lambda e: e.tables["rowlock_signal"][0].update(status="seen"),
    "accepted_signals: taken twice": lambda e: e.heard.update(value='["heard", "heard"]'),
    "wake_ups: a job is missing": lambda e: e.log("order", 9, item="x", **call(9)),
    "wake_ups: a job is left asleep": lambda e: e.tables["rowlock_job"][-6].update(state="pending"),
    "wake_ups: a child is stuck": lambda e: e.tables["rowlock_job"][-1].update(state="pending"),
    "children: two sets of children": lambda e: e.insert("rowlock_job", **e.tables["rowlock_job"][-1] | {"id": 999}),
    "saved_steps: a saved step runs again": lambda e: e.log("step_call", 13, item="order", attempt_start=12),
    "saved_steps: a stale value": lambda e: e.log("step_result", 13, item="order", value="w"),
    "step_transactions: a transaction commits twice": lambda e: e.insert("chaos_effect", execution="x", item="order"),
    "children: a wrong result": lambda e: e.tables["rowlock_result"][-1].update(value='["v", "0", "2", "1"]'),
    "orphans: a child runs after the cancel": lambda e: e.rows["cancelled parcel"].update(state="succeeded"),
    "signals: twice": lambda e: e.tables["rowlock_result"][-1].update(value='["v", "0", "1", "2", "early", "early"]'),
    "wake_ups: a short sleep that ended late": lambda e: e.tables["rowlock_step"][0].update(until=12.1),
    "wake_ups: an early end": lambda e: e.event("step_awake", None).update(at=12.5),
    "saga_endings: purged": lambda e: e.delete("renamed"),
    "saga_endings: stuck": lambda e: e.rows["trip"].update(state="pending"),
    "saga_endings: cancelled, but not compensated": lambda e: e.rows["renamed"].update(state="cancelled"),
    "saga_endings: not reported": lambda e: e.event("saga_status", None).update(count=0),
    "saga_endings: a success without its step": lambda e: e.events.remove(e.event("saga_step", "done a")),
    "saga_endings: a success compensates": lambda e: e.note("done", 11, "undoing a"),
    "saga_endings: a return after a cancel succeeds": lambda e: e.note("done", 9, "cancelled"),
    "saga_endings: a dropped compensation runs": lambda e: e.note("trip", 105, "undoing b"),
    "saga_reasons: a deploy compensates": lambda e: e.note("renamed", 14, "undoing a"),
    "saga_endings: compensated after the point": lambda e: e.note("trip", 11, "passing", "passed"),
    "saga_reasons: a decision waits": lambda e: e.halt("trip", "", "rejected"),
    "saga_reasons: unchanged code stops": lambda e: e.event("saga_attempt", "renamed").update(code="1"),
    "saga_reasons: a compensation is cancelled": lambda e: e.halt("trip", "", has_begun=True),
    "compensation_order: oldest first": lambda e: e.note("trip", 103.5, "undoing a"),
    "compensation_order: side by side": lambda e: e.event("saga_undone", "trip c").update(at=105),
    "compensation_order: back to a newer one": lambda e: e.note("trip", 105, "undoing c"),
    "late_steps: a step with a lease": lambda e: e.note("trip", 105, "step b"),
    "late_steps: the handler runs again": lambda e: e.note("trip", 105, "attempt"),
    "late_steps: a child is still compensating": lambda e: e.event("saga_undone", "trip/0 a").update(at=105),
    "late_steps: another attempt lost the lease": lambda e: e.note("trip/0", 106, "step b"),
    "late_steps: the attempt was only cancelled": lambda e: e.attempt_of("trip/0").update(outcome="cancelled"),
    "saga_deadlines: too early": lambda e: e.note("overdue", 11, "cancel", "undoing a"),
    "saga_deadlines: a bug refunds": lambda e: e.halt("overdue", "PlannedBug"),
    "saga_deadlines: a replay keeps it": lambda e: (e.halt("overdue", "PlannedBug"), e.note("overdue", 14, "replay")),
    "saga_deadlines: a step begins after it": lambda e: e.note("overdue", 14, "step b"),
    "saga_reasons: a missed deadline waits": lambda e: e.halt("trip", "", "missed_deadline"),
    "renamed_steps: it runs again": lambda e: e.note("renamed", 12.5, "step a"),
    "schedules: twice": lambda e: e.duplicate("all20"),
    "schedules: a gap": lambda e: e.delete("all20"),
    "schedules: stopped": lambda e: e.delete("latest30"),
    "schedules: a wrong time": lambda e: e.store("x", "all", 15, 16),
    "schedules: too early": lambda e: e.rows["all20"].update(created_at=19),
    "schedules: latest catches up": lambda e: e.rows["latest10"].update(created_at=40),
    "schedules: skip overlaps": lambda e: e.rows["skip10"].update(finished_at=31),
    "run_time_schedules: before the put": lambda e: e.tick(9),
    "run_time_schedules: a gap": lambda e: e.delete("tick11"),
    "run_time_schedules: a late start": lambda e: e.delete("tick10"),
    "run_time_schedules: in the pause": lambda e: e.tick(13),
    "run_time_schedules: after the deletion": lambda e: e.tick(16),
    "run_time_schedules: old arguments": lambda e: (e.delete("tick15"), e.tick(15, version=1)),
    "lost_claims: a job spends an attempt": lambda e: e.lose_claim(),
    "lost_claims: a row spends an attempt": lambda e: e.add("x", "chaos_lease", 134, 135, attempt=2, at=130),
    "cancel: the job stays": lambda e: e.rows["cancelled"].update(state="succeeded"),
    "cancel: it starts": lambda e: e.execute("x", "cancelled", 10, 11),
    "cancel: it isn't stopped": lambda e: e.execute("x", "cancelled", 8, 14),
    "cancel: retried on a stalled worker": lambda e: e.retry_despite_cancel(),
    "requeue: the attempts stay": lambda e: e.event("start", "replayed").update(attempt=2),
    "pause: a job is claimed": lambda e: e.rows["paused"].update(claimed_at=8),
    "results: another value": lambda e: e.event("result", "result").update(answer="stale result"),
    "results: expired early": lambda e: e.event("result", "result").update(error="ResultExpired"),
    "results: given after its expiry": lambda e: e.event("result", "result").update(sent=111),
    "results: a wrong failure": lambda e: e.event("result", "result").update(error="JobFailed"),
    "results: kept too briefly": lambda e: e.tables["rowlock_result"][0].update(expires_at=106),
    "retention: a young job is deleted": lambda e: e.delete("young"),
    "retention: a job is deleted just after its end": lambda e: e.delete("just finished"),
    "retention: an old job stays": lambda e: e.insert("rowlock_job", **e.rows["old"]),
    "retention: an unfinished job is deleted": lambda e: e.event("end", "old").update(outcome="dead"),
    "retention: a row isn't archived": lambda e: e.tables["chaos_old_receipt"].clear(),
    "queue_tables: a failed row is lost": lambda e: e.tables["chaos_dead_mail"].clear(),
    "queue_tables: too many attempts": lambda e: e.execute("x", "poison", 13, 14, attempt=2, outcome="fail"),
    "queue_tables: no backoff": lambda e: e.rows["first"].update(run_at=7.1),
    "fifo: out of order": lambda e: e.event("start", "second").update(at=10.5),
    "fifo: a later transaction overtakes": lambda e: e.add("x", "chaos_fifo", 9, 10, at=7, account=1),
    "liveness: a worker exited": lambda e: e.log("failure", 20, detail="worker-1 exited"),
}
BY_STORED_TIMES = {"delays", "priorities", "retries", "expiry", "wake_ups", "limits", "schedules", "long_waits"}
BY_STORED_TIMES |= {"rescues"}


def verdict_of(name: str, evidence: Evidence) -> checker.Verdict:
    [rule] = (each for each in checker.RULES if each.name == name)
    return checker.judge(evidence.history(), rule)


def test_a_correct_history_passes_every_rule() -> None:
    for verdict in checker.check(Evidence().history()):
        assert verdict.cases, verdict
        assert not verdict.violations


# contract: E2, E4, F1, F2, F3, K2, L1, L8, P3, T5, T6
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_violation_is_caught(name: str) -> None:
    evidence = Evidence()
    PLANTED[name](evidence)
    assert verdict_of(name.partition(":")[0], evidence).violations


@pytest.mark.parametrize("name", [name for name in PLANTED if name.partition(":")[0] in BY_STORED_TIMES])
def test_a_busy_machine_hides_no_violation_of_a_stored_time(name: str) -> None:
    evidence = Evidence()
    PLANTED[name](evidence)
    evidence.stall(6, 200)
    assert verdict_of(name.partition(":")[0], evidence).violations


@pytest.mark.parametrize(
    ("rule", "spoil"),
    [
        ("delays", lambda e: e.event("ack", "delayed").update(at=10)),  # a slow enqueue
        ("debounce", lambda e: e.event("ack", "newest").update(at=10)),
        ("retries", lambda e: [e.attempt_of(item).update(ended_at=15) for item in ("retried", "hung", "overrun")]),
        ("expiry", lambda e: e.rows["expired"].update(queue="nobody serves it")),
        ("pause", lambda e: e.rows["free"].update(claimed_at=10)),
        ("requeue", lambda e: [e.events.remove(e.event(each, "stale replayed")) for each in ("start", "end")]),
        ("spot_checks", lambda e: e.event("spot_check", None).update(is_complete=False)),
    ],
)
def test_a_case_that_could_not_have_failed_does_not_count(rule: str, spoil: Callable[[Evidence], object]) -> None:
    spoil(evidence := Evidence())
    assert verdict_of(rule, evidence).cases == 0


@pytest.mark.parametrize(("crash", "is_judged"), [(10.5, False), (11.5, True)])
def test_a_spot_check_is_judged_until_the_database_fails(crash: float, is_judged: bool) -> None:
    evidence = Evidence()
    PLANTED["spot_checks: a wrong answer"](evidence)
    evidence.log("fault", 13, kind="database-crash", component="database", start=crash, detail="")
    assert bool(verdict_of("spot_checks", evidence).violations) == is_judged


@pytest.mark.parametrize("start", [30, 180])
@pytest.mark.parametrize("stall", [Evidence.stall, Evidence.starve])
@pytest.mark.parametrize(("seconds", "is_excused"), [(2, False), (2.75, True)])  # each measures a little less
def test_only_a_stall_of_two_seconds_explains_a_lost_lease(
    start: int, stall: Callable[..., None], seconds: float, is_excused: bool
) -> None:
    evidence = Evidence()
    evidence.lose_new(start)
    stall(evidence, start - 1, start - 1 + seconds)
    assert any(each.violations for each in checker.check(evidence.history())) != is_excused


def test_a_job_that_is_handed_back_gets_a_last_lease() -> None:
    evidence = Evidence()
    evidence.log("renewals", 103, leases=[[evidence.rows["handed back"]["id"], 101, 132]])
    assert not [each for each in checker.check(evidence.history()) if each.violations]


@pytest.mark.parametrize(("timeout", "is_excused"), [(1, True), (1.2, False)])
def test_a_handler_may_run_into_its_own_timeout_during_a_shutdown(timeout: float, is_excused: bool) -> None:
    evidence = Evidence()
    PLANTED["shutdowns: no time to finish"](evidence)  # it is stopped a second after its claim
    evidence.event("request", "handed back")["items"][0].update(timeout=timeout)
    assert bool(verdict_of("shutdowns", evidence).violations) != is_excused


@pytest.mark.parametrize(
    ("cancelled_at", "answer", "is_excused"),
    [(101.8, "running", True), (102.2, "running", False), (90, "cancelled", False)],  # the last job was replayed
)
def test_a_cancel_may_stop_a_handler_during_a_shutdown(cancelled_at: float, answer: str, is_excused: bool) -> None:
    evidence = Evidence()
    PLANTED["shutdowns: no time to finish"](evidence)  # it is stopped at 102
    evidence.log("cancel", cancelled_at, item="handed back", **call(cancelled_at, answer))
    assert bool(verdict_of("shutdowns", evidence).violations) != is_excused


def test_the_lease_of_a_dead_worker_may_be_shortened() -> None:
    evidence = Evidence()
    evidence.log("renewals", 101, leases=[[evidence.rows["result"]["id"], 99, 100.5]])
    assert not [each for each in checker.check(evidence.history()) if each.violations]


@pytest.mark.parametrize(
    ("requeue", "request_kind", "is_excused"),
    [
        pytest.param({}, "jobs", True, id="a second before it was due"),
        pytest.param({"at": 12.5}, "jobs", False, id="too long before"),
        pytest.param({"at": 14.5}, "jobs", False, id="after it had started"),
        pytest.param({"attempt": 1}, "jobs", False, id="the late report of the failure"),
        pytest.param({"worker": 6}, "jobs", False, id="in a shutdown"),
        pytest.param({"worker": 6}, "batch", True, id="a batch's member in a shutdown"),
    ],
)
def test_a_retry_that_is_requeued_without_starting_is_due_a_second_later(
    requeue: dict[str, float], request_kind: str, is_excused: bool
) -> None:
    evidence = Evidence()
    evidence.event("request", "retried").update(kind=request_kind)
    evidence.event("start", "retried").update(at=14, run_at=14)
    evidence.event("end", "retried").update(at=15)
    evidence.log("sigterm", 12, worker=6)
    job = {"name": "retry.async", "job_id": evidence.rows["retried"]["id"], "state": "pending"}
    evidence.log("settled", **job, **{"at": 13, "attempt": 2, "worker": 7} | requeue)
    assert bool(verdict_of("retries", evidence).violations) != is_excused


def test_a_short_stall_explains_a_claim_that_missed_a_pause() -> None:
    evidence = Evidence()
    PLANTED["pause: a job is claimed"](evidence)
    evidence.stall(5, 6)
    assert "pause" not in {each.rule.name for each in checker.check(evidence.history()) if each.violations}


@pytest.mark.parametrize(
    "disturb",
    [
        pytest.param(lambda e: e.rescue(3), id="in time"),
        pytest.param(lambda e: e.rescue(20, is_down=True), id="a fail-over"),
        pytest.param(lambda e: e.rescue(20, count=1, jobs=9), id="one session locks many jobs"),
        pytest.param(lambda e: (e.rescue(20), e.abandon_session("worker-2")), id="the owner's session is open"),
    ],
)
def test_a_rescue_may_wait_for_the_database_or_for_a_lock(disturb: Callable[[Evidence], object]) -> None:
    disturb(evidence := Evidence())
    assert not [each for each in checker.check(evidence.history()) if each.violations]


@pytest.mark.parametrize(
    ("disturb", "is_excused"),
    [
        (lambda e: e.fault("server-full", "network", 131, "all clients"), True),
        (lambda e: e.fault("worker-sigstop", "worker-1", 131), True),
        (lambda e: e.stall(131, 133.5), True),
        (lambda e: e.stall(131, 132), False),
        (lambda e: e.fault("connection-reset", "network", 131, "worker-1"), False),
        (lambda e: e.fault("worker-sigkill", "worker-2", 131), False),
        (lambda e: e.fault("database-crash", "database", 125), False),
    ],
)
def test_a_lost_claim_may_cost_an_attempt_only_if_the_worker_was_kept_away(
    disturb: Callable[[Evidence], None], is_excused: bool
) -> None:
    disturb(evidence := Evidence())
    evidence.lose_claim()
    violated = [each.rule.name for each in checker.check(evidence.history()) if each.violations]
    assert violated == ([] if is_excused else ["lost_claims"])


@pytest.mark.parametrize(
    ("disturb", "share", "is_inconclusive"),
    [
        (lambda e: e.starve(0, 210, share=0.2), 0, False),
        (lambda e: e.stall(135, 160), 0, False),  # faults excuse this time anyway
        (lambda e: e.stall(20, 50), 0.2, False),
        (lambda e: e.stall(10, 70), 0.4, True),
        (lambda e: e.starve(10, 120), 0.67, True),
        (lambda e: [e.stall(at, at + 1) for at in range(1, 208, 4)], 0, False),
        (lambda e: [e.stall(at, at + 2.5) for at in range(1, 208, 4)], 1, True),  # each excuses more than its length
        (lambda e: [e.fault("server-slow", "network", at, "all clients") for at in range(5, 210, 10)], 0, True),
    ],
)
def test_a_run_that_excuses_too_much_is_inconclusive(
    disturb: Callable[[Evidence], object], share: float, is_inconclusive: bool, tmp_path: Path
) -> None:
    disturb(evidence := Evidence())
    verdicts = checker.check(history := evidence.history())
    assert not any(each.violations for each in verdicts)
    assert history.excused.stalled_share == pytest.approx(share, abs=0.02)
    for text in checker.summary(history, verdicts), report.write(history, verdicts, tmp_path).read_text("utf-8"):
        assert f"stalls {history.excused.stalled_share:.0%}" in text
        assert "judged during faults" in text
        assert ("INCONCLUSIVE" in text) == is_inconclusive


def test_a_rule_with_too_few_cases_is_not_tested() -> None:
    def status(evidence: Evidence) -> str:
        history = evidence.history()
        [line] = (line for line in checker.summary(history, checker.check(history)).splitlines() if "rollback:" in line)
        return line[:10].strip()

    evidence = Evidence()
    evidence.fault("worker-sigkill", "worker-2", 6)
    assert status(evidence) == "NOT TESTED"
    for number in range(5):
        evidence.request(f"undone {number}", "plain.1", 20, mode="rollback", ack=False)
    assert status(evidence) == "NOT TESTED"  # only two of the seven overlap a fault
    evidence.fault("worker-sigkill", "worker-2", 20)
    assert status(evidence) == "ok"


def test_each_rule_has_a_planted_violation() -> None:
    assert {name.partition(":")[0] for name in PLANTED} == {rule.name for rule in checker.RULES}


def test_the_checker_needs_only_the_standard_library(tmp_path: Path) -> None:
    evidence = Evidence()
    evidence.delete("plain")
    (tmp_path / "effects").mkdir()
    (tmp_path / "effects/1.jsonl").write_text("".join(json.dumps(each) + "\n" for each in evidence.events) + '{"cut')
    (tmp_path / "tables.json").write_text(json.dumps(evidence.snapshot()))
    command = [sys.executable, "-E", "-S", "-m", "chaos.checker", tmp_path]  # without site-packages
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (1, "")
    assert "plain (plain.1) was committed once, and has 0 jobs" in done.stdout


def test_the_report_shows_violations_and_faults(tmp_path: Path) -> None:
    evidence = Evidence()
    evidence.log("failure", 20, detail="<b> exited")
    history = evidence.history()
    page = report.write(history, checker.check(history), tmp_path).read_text(encoding="utf-8")
    assert ">1 violation<" in page
    assert "&lt;b&gt; exited" in page
    assert "1:35 · 1 s · worker-2" in page
    assert "not&nbsp;tested" in page


def test_a_limit_that_one_claim_refills_is_a_case() -> None:
    first, refill = [(0, 1, "a"), (0, 1, "b")], [(1.2, 2, "c"), (1.2, 2, "d")]
    late = [(5, 6, "e"), (5, 6, "f")]
    assert [each for each in at_most(2, [*first, *refill, *late], "a limit") if any(each)] == [(None, (1.2, 2))]
