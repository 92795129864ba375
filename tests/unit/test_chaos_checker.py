"""The checker of `make chaos` accepts a correct history, and catches a planted violation of each rule."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chaos import checker, report
from chaos.history import History

WORKER = "host:7-abc"
SETUP = {
    "database": "SQLite",
    "database_time": 5,
    "seed": 1,
    "omissions": [],
    "fault_kinds": {"worker-sigkill": "worker-1"},
    "lease": 2,
    "transaction_lease": 2,
    "limits": {"two": {"concurrency": 2}, "each": {"concurrency": 1, "per": "x"}, "rate": {"rate": 1, "every": 5}},
    "schedules": {
        "all": {"period": 10, "catch_up": "all", "overlap": "allow"},
        "latest": {"period": 10, "catch_up": "latest", "overlap": "allow"},
        "skip": {"period": 10, "catch_up": "all", "overlap": "skip"},
    },
    "queue_tables": {
        "chaos_lease": {"form": "lease", "transactional": True},
        "chaos_advisory_lock": {"form": "advisory_lock", "transactional": True},
    },
}


class Evidence:
    """The log and the tables of a small, correct run. An item's request and execution have the item's id."""

    def __init__(self) -> None:
        names = ["rowlock_job", "rowlock_attempt", "rowlock_result", "chaos_commit", "chaos_effect"]
        self.tables: dict[str, list[dict]] = {name: [] for name in (*names, *SETUP["queue_tables"])}
        self.events: list[dict] = []
        self.rows: dict[str, dict] = {}
        self.log("setup", 5, **SETUP)
        self.log("fault", 7, kind="worker-sigkill", start=6, detail="worker-1")
        self.log("drain", 35, database_time=35)
        self.log("finish", 40)
        self.add("plain", "plain.1", 10, 20, delay=1)
        self.execute("interrupted", "plain", 7, 9)
        self.event("start", "interrupted")["worker"] = 8
        self.log("sigterm", 8, worker=8)
        self.add("result", "result.async", 10, 11, attempt=2)
        self.lose("result", 6, 9)
        self.add("effect", "transactional.thread", 10, 11)
        self.add("row", "chaos_lease", 10, 11)
        self.add("advisory", "chaos_advisory_lock", 10, 11, account=1)
        self.add("lock1", "lock.async", 10, 11, account=1)
        self.add("lock2", "lock.thread", 11, 12, account=1, attempt=2)
        self.lose("lock2", 6, 10.5)  # it ran beside lock1, but without a lease
        self.add("lock3", "lock.async", 10, 12, account=2)
        for account in (1, 2):
            self.add(f"two{account}", "limit.two", 10, 11, account=account)
            self.add(f"each{account}", "limit.each", 10, 11, account=account)
            self.add(f"rate{account}", "limit.rate", 5 + 5 * account, 20, account=account)
        self.add("key", "keyed", 10, 11, key="k")
        self.request("superseded", "debounced", 8, key="d")
        self.add("newest", "debounced", 10, 11, key="d")
        self.request("undone", "plain.1", mode="rollback", ack=False)
        self.request("unknown", "plain.1", ack=False)
        self.store("member", "plain.1", 10, 11)
        self.add("callback", "transactional.callback", 12, 13)
        self.event("start", "callback")["counts"] = {"succeeded": 1, "dead": 0}
        self.event("request", "callback")["kind"] = "batch"
        self.event("request", "callback")["items"].append({"id": "member", "name": "plain.1"})
        for name, times in {"all": (10, 20, 30), "latest": (10, 30), "skip": (10, 30)}.items():
            for at in times:
                self.store(f"{name}{at}", name, at, at + 1)

    def log(self, event: str, at: float, **fields: Any) -> None:
        self.events.append({"event": event, "at": at, **fields})

    def event(self, event: str, id: str | None) -> dict:
        return next(each for each in self.events if (each["event"], each.get("id")) == (event, id))

    def request(self, item: str, name: str, at: float = 6, mode="commit", ack=True, **fields: Any) -> None:
        self.log("request", at, id=item, kind="jobs", mode=mode, items=[{"id": item, "name": name, **fields}])
        if ack:
            self.log("ack", at, id=item, job_ids=[len(self.rows)])

    def execute(self, id: str, item: str, start: float, end: float, attempt: int = 1) -> None:
        row = self.rows.get(item, {"id": 0, "job": "plain.1"})
        fields = {"name": row["job"], "job_id": row["id"], "attempt": attempt, "worker": 7, "run_at": start}
        self.log("start", start, id=id, item=item, **fields)
        self.log("end", end, id=id, returned=True)

    def store(self, item: str, name: str, start: float, end: float, attempt: int = 1, key: str | None = None) -> None:
        """Add a job or a row that succeeded."""
        self.rows[item] = row = {"id": len(self.rows) + 1, "job": name, "attempt": attempt}
        if name in SETUP["queue_tables"]:
            row.update(item=item, processed_at=end)
        else:
            row.update(payload=json.dumps({"item": item}), key=key, state="succeeded", max_attempts=3)
            row.update(claimed_by=WORKER, run_at=start, created_at=start, claimed_at=start, finished_at=end)
        self.tables.get(name, self.tables["rowlock_job"]).append(row)
        self.execute(item, item, start, end, attempt)
        if name.startswith(("transactional.", "chaos_")):
            self.insert("chaos_effect", execution=item, item=item)
        if name.startswith("result."):
            self.insert("rowlock_result", job_id=row["id"], value=json.dumps(item))

    def add(self, item: str, name: str, start: float, end: float, attempt: int = 1, **fields: Any) -> None:
        self.store(item, name, start, end, attempt, fields.get("key"))
        self.request(item, name, start, **fields)

    def lose(self, item: str, start: float, end: float) -> None:
        """Add a first attempt that lost its lease."""
        self.execute(f"stale {item}", item, start, end)
        claim = {"job_id": self.rows[item]["id"], "attempt": 1, "worker": WORKER}
        self.insert("rowlock_attempt", **claim, outcome="lost", started_at=start, ended_at=end)

    def insert(self, table: str, **row: Any) -> None:
        self.tables[table].append(row)

    def delete(self, item: str) -> None:
        self.tables["rowlock_job"].remove(self.rows[item])

    def duplicate(self, item: str) -> None:
        self.insert("rowlock_job", **self.rows[item] | {"id": 999})

    def history(self) -> History:
        return History(self.events, self.tables)


PLANTED: dict[str, Callable[[Evidence], object]] = {
    "completion: an acknowledged job is missing": lambda e: e.delete("plain"),
    "completion: a commit without a reply has no job": lambda e: e.insert("chaos_commit", request="unknown"),
    "completion: a job exists twice": lambda e: e.duplicate("plain"),
    "completion: a job is stuck": lambda e: e.rows["plain"].update(state="running"),
    "completion: a job is blocked": lambda e: e.rows["plain"].update(state="blocked"),
    "completion: a job is dead with attempts left": lambda e: e.rows["plain"].update(state="dead"),
    "completion: too many attempts": lambda e: e.rows["result"].update(max_attempts=1),
    "completion: a row is stuck": lambda e: e.rows["row"].update(processed_at=None),
    "delivery: a job that nobody enqueued": lambda e: e.store("x", "plain.1", 10, 11),
    "delivery: another job's arguments": lambda e: e.event("start", "plain").update(item="member"),
    "delivery: another handler": lambda e: e.event("start", "plain").update(name="plain.2"),
    "delivery: another schema": lambda e: e.event("start", "plain").update(schema="b"),
    "delivery: too early": lambda e: e.rows["plain"].update(run_at=11),
    "leases: one attempt ran twice": lambda e: e.execute("x", "plain", 9, 12),
    "leases: twice before the shutdown": lambda e: e.event("sigterm", None).update(at=30),
    "leases: taken from a live worker": lambda e: e.lose("result", 9, 10.5),
    "rollback: the job ran": lambda e: e.execute("x", "undone", 10, 11),
    "rollback: a job outlived its failed transaction": lambda e: e.store("unknown", "plain.1", 10, 11),
    "transactional_effects: twice": lambda e: e.insert("chaos_effect", execution="x", item="effect"),
    "transactional_effects: twice for a row": lambda e: e.insert("chaos_effect", execution="x", item="row"),
    "transactional_effects: never": lambda e: e.tables["chaos_effect"].pop(0),
    "transactional_effects: of a failed handler": lambda e: e.event("end", "effect").update(returned=False),
    "fencing: a stale result": lambda e: e.tables["rowlock_result"][0].update(value='"stale result"'),
    "fencing: no result": lambda e: e.tables["rowlock_result"].clear(),
    "fencing: a result of a dead job": lambda e: e.rows["result"].update(state="dead"),
    "fencing: the owner never returned": lambda e: e.events.remove(e.event("end", "result")),
    "fencing: another worker's claim": lambda e: e.rows["plain"].update(claimed_by="host:77-abc"),
    "fencing: success of a lost attempt": lambda e: e.lose("plain", 10, 13),
    "fencing: a later attempt": lambda e: e.execute("x", "plain", 21, 22, attempt=2),
    "fencing: success after a long pause": lambda e: e.log("pause", 19, worker=7, start=14),
    "fencing: a stale effect of a row": lambda e: e.execute("x", "row", 10.5, 12, attempt=2),
    "locks: claims overlap": lambda e: e.rows["lock2"].update(claimed_at=10.9),
    "locks: handlers overlap": lambda e: e.event("start", "lock2").update(at=10.9),
    "locks: within the lease of a lost attempt": lambda e: e.tables["rowlock_attempt"][1].update(started_at=9),
    "locks: advisory": lambda e: e.add("x", "chaos_advisory_lock", 10.5, 12, account=1),
    "limits: concurrency": lambda e: e.add("x", "limit.two", 10.5, 12, account=3),
    "limits: per account": lambda e: e.add("x", "limit.each", 10.5, 12, account=1),
    "limits: rate": lambda e: e.add("x", "limit.rate", 19.9, 21, account=1),
    "keys: two active jobs": lambda e: e.add("x", "keyed", 10.5, 12, key="k"),
    "keys: a duplicate of nothing": lambda e: e.request("x", "keyed", key="other"),
    "debounce: the newest is dropped": lambda e: e.request("x", "debounced", 10.5, key="d"),
    "debounce: older arguments win": lambda e: e.store("superseded", "debounced", 12, 13, key="d"),
    "debounce: the successor overlaps": lambda e: e.add("x", "debounced", 10.5, 12, key="d"),
    "batches: no callback": lambda e: e.delete("callback"),
    "batches: two callbacks": lambda e: e.duplicate("callback"),
    "batches: an early callback": lambda e: e.rows["member"].update(finished_at=12.5),
    "batches: wrong counts": lambda e: e.event("start", "callback")["counts"].update(dead=1),
    "schedules: twice": lambda e: e.duplicate("all20"),
    "schedules: a gap": lambda e: e.delete("all20"),
    "schedules: stopped": lambda e: e.delete("latest30"),
    "schedules: a wrong time": lambda e: e.store("x", "all", 15, 16),
    "schedules: too early": lambda e: e.rows["all20"].update(created_at=19),
    "schedules: latest catches up": lambda e: e.rows["latest10"].update(created_at=40),
    "schedules: skip overlaps": lambda e: e.rows["skip10"].update(finished_at=31),
    "liveness: a worker exited": lambda e: e.log("failure", 20, detail="worker-1 exited"),
}


def test_a_correct_history_passes_every_rule() -> None:
    for verdict in checker.check(Evidence().history()):
        assert verdict.checks, verdict
        assert not verdict.violations


# contract: E2, E4, F1, F2, F3, K2, L1, L8, P3, T5, T6
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_violation_is_caught(name: str) -> None:
    evidence = Evidence()
    PLANTED[name](evidence)
    assert name.partition(":")[0] in {each.rule for each in checker.check(evidence.history()) if each.violations}


def test_each_rule_has_a_planted_violation() -> None:
    assert {name.partition(":")[0] for name in PLANTED} == {rule.__name__ for rule in checker.RULES}


def test_the_checker_needs_only_the_standard_library(tmp_path: Path) -> None:
    evidence = Evidence()
    evidence.delete("plain")
    (tmp_path / "effects").mkdir()
    (tmp_path / "effects/1.jsonl").write_text("".join(json.dumps(each) + "\n" for each in evidence.events) + '{"cut')
    (tmp_path / "tables.json").write_text(json.dumps(evidence.tables))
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
    assert "0:01 · 1 s · worker-1" in page
