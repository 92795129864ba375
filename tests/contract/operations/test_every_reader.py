"""Every command, page and reading method, on one application that has every feature.

The other tests say what each of them answers. This one asks only that none breaks on a feature that it has never met.
It discovers commands, flags and pages. A new feature needs a line in `declare`, and one in `fill`.
"""

import enum
import json
import pickle
import re
import shlex
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypedDict
from uuid import uuid4

import pytest
import sqlalchemy as sa
from fastapi.encoders import jsonable_encoder

import rowlock
from rowlock import App, Context, Lifecycle, QueueTable
from rowlock.cli.root import command as root
from support.cli import commands
from support.crawler import Target, crawl
from support.visitor import ADA, Visitor, by_name
from support.waiting import wait_until

Name: Any = enum.Enum("Name", {each: each for each in ("mail", "export", "approval", "digest")}, type=str)
"""Names that print as "Name.mail"."""
LEAK = re.compile(r"\bName\.\w|an object of type| object at 0x|shows the traceback")
APPROVAL, STAGE = rowlock.Signal[bool](Name.approval), rowlock.Published[str]("stage")
LATER = rowlock.Backoff(3000, 3000)
SERVERS = {"run", "web", "demo", "health", "celery move"}
"""The commands that serve, or need a server."""
ALWAYS_EXIT_WITH_1 = {"status", "schedules forget", "jobs discard-signal"}
"""The application has problems, but neither a schedule that it has removed nor an unread signal with the id 1."""

metadata = sa.MetaData()


class Body(TypedDict):
    how: str


def table(name: str, *columns: sa.Column[Any]) -> sa.Table:
    times = [sa.Column(each, sa.DateTime(timezone=True)) for each in ("created_at", "run_at", "until")]
    return sa.Table(name, metadata, sa.Column("id", sa.Uuid, primary_key=True, default=uuid4), *times, *columns)


receipt, old_receipt = table("receipt"), table("Old Receipt")
texts = [sa.Column(each, sa.String(20)) for each in ("body", "kind", "state")]
ticket = table("Ticket", *texts, sa.Column("n", sa.Integer), sa.Column("tries", sa.Integer))


def declare(app: App, release: threading.Event) -> Any:
    job: Any = app.job
    app.lifecycle(receipt, Lifecycle("audit", archive=rowlock.Archive(old_receipt, after="90d", keep="10y")))
    app.lifecycle(ticket, Lifecycle("transient", retention=rowlock.Retention("7d")))
    app.limit(Name.export, concurrency=1, rate=9, every="1d", per="{how}")
    roles: Any = {"payload": "body", "group": "kind", "status": "state", "priority": "n", "attempt": "tries"}
    tickets = QueueTable(ticket, id="id", run_at="run_at", lease="until", claim=rowlock.Lease(), **roles)

    @app.subscribe(tickets, fifo=True, max_attempts=2, backoff=LATER)
    def answer(body: Body) -> None:
        act(**body)

    def act(how: str) -> str:
        if how == "holds":
            release.wait()
        if how in {"retries", "dies"}:
            raise ValueError(how) if how == "retries" else rowlock.Dead(how)
        return how

    @job(name="plain", queue=Name.mail, backoff=LATER, keep_result="1h", schedule="0 0 29 2 *")
    def plain(ctx: Context, how: str = "ends") -> str:
        ctx.progress(1, 2, "half")
        return act(how)

    @job(name="saga", max_attempts=1)
    def saga(ctx: Context, how: str, undo: str = "ends") -> None:
        ctx.add_compensation("undo", plain.prepare(undo))
        ctx.publish("paid", STAGE, "paid")
        ctx.step("ship", act, how)
        ctx.child("label", plain.prepare())
        ctx.wait_signal("approval", APPROVAL, timeout="3d")

    limited = job(name="limited", limit=Name.export)(act)
    ordered = job(name="ordered", lock="customer", ordered=True, backoff=LATER)(act)
    return SimpleNamespace(answer=answer, plain=plain, saga=saga, limited=limited, ordered=ordered)


def fill(app: App, jobs: Any, engine: sa.Engine) -> None:
    with engine.begin() as conn:
        metadata.create_all(conn)
        for n, how in enumerate(("ends", "dies", "retries", "ends")):
            jobs.answer.insert({"how": how}, connection=conn, kind="a", n=n, run_at=datetime.now(UTC))
        conn.execute(ticket.update().where(ticket.c.n == 3).values(body="{broken"))
    with app.batch(then=jobs.plain.prepare()) as batch:
        jobs.plain.enqueue_many(["ends", "dies", "retries", "holds"], batch=batch, headers={"plan": "gold"})
    for call in (("ends",), ("retries",), ("dies",), ("dies", "dies"), ("dies", "retries")):
        jobs.saga.enqueue(*call)
    jobs.limited.enqueue_many(["holds", "holds"])
    jobs.ordered.enqueue_many(["retries", "ends"])
    jobs.plain.using(key=Name.digest, debounce="1h").enqueue()
    jobs.plain.using(queue="typo").enqueue()
    app.jobs.cancel(jobs.plain.using(delay="1h").enqueue().id, by=ADA)
    app.schedules.put("daily", jobs.plain.prepare(), rowlock.Cron("0 0 29 2 *", timezone="Asia/Tokyo"))
    app.schedules.pause("daily")


def read_everything(app: App) -> Iterator[object]:
    yield from (app.status(), app.retention.plan(dry_run=True), app.health(), app.jobs.counts(), app.jobs.failures())
    yield from (each.list() for each in (app.jobs, app.queues, app.limits, app.workers, app.audit, app.schedules))
    for job in app.jobs.list().items:
        yield from (app.jobs.explain(job.id), app.jobs.attempts(job.id), app.steps.get(job.id, values=True))
        yield job.batch_id and app.batches.get(job.batch_id)
    later = app.declared_jobs["plain"].using(delay="1h", key="later")
    yield from (job := later.enqueue(), app.enqueue_many([later.prepare()]), app.jobs.update(job.id, priority=1))
    yield from (app.jobs.prioritize(key="later", to=2), app.metrics(), app.check(), app.schedules.get("daily"))


OTHER_WORDS = {
    "jobs signal": ["approval", "true"],
    "jobs discard-signal": ["1"],
    "jobs prioritize": ["--to", "1"],
    "jobs update": ["--priority", "2"],
    "schedules put": ["plain", "@daily"],
    "limits set": ["--rate", "1"],
}
"""What a command needs after its subject."""


def subjects_of(app: App) -> dict[str, list[Any]]:
    """Return the possible first arguments, by command or by group of commands."""
    records = app.jobs.list().items
    return {
        "jobs": [each.id for each in records],
        "batches": sorted({each.batch_id for each in records if each.batch_id}),
        "schedules": ["plain", "daily"],
        "queues": [each.name for each in app.queues.list()],
        "limits": ["export"],
        "jobs enqueue": ["plain"],
        "schedules explain": ["@daily"],
    }


def all_commands() -> list[tuple[str, Any]]:
    """Return the commands with their names. Those that write come last, and are known by their `--by`."""
    found = [
        (f"{name} {verb}".strip(), command)
        for name, group in vars(root)["commands"].items()
        for verb, command in getattr(group, "commands", {"": group}).items()
    ]
    found.sort(key=lambda each: "by" in [parameter.name for parameter in each[1].params])
    return [(name, command) for name, command in found if name not in SERVERS]


def command_lines(app: App) -> Iterator[tuple[str, list[str]]]:
    """Yield each command with each of its subjects, as text and as JSON. The first subject also gets each switch."""
    subjects = subjects_of(app)
    for name, command in all_commands():
        parameters = {each.name: each for each in command.params}
        switches = [each.opts[:1] for each in command.params if getattr(each, "is_flag", False) and each.name != "json"]
        lines = [name.split()]
        if command.params[0].name != "app":
            keeps_jobs = ["--dry-run"] if "dry_run" in parameters else []
            own = subjects.get(name) or subjects[name.split()[0]]
            lines = [[*name.split(), str(subject), *OTHER_WORDS.get(name, []), *keeps_jobs] for subject in own]
        switched = lines if name == "jobs show" else lines[:1]
        for line in [*(line + switch for line in switched for switch in switches), *lines]:
            yield name, line
            if "json" in parameters:
                yield name, [*line, "--json"]


@pytest.mark.new_database
@pytest.mark.sql("postgresql", "mariadb", "mysql")
def test_every_reader_copes_with_every_feature(
    app_factory: Callable[..., App], engine: sa.Engine, capsys: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: J13
    release = threading.Event()
    worker, app = (app_factory(max_attempts=2, timeout=3000, errors="full") for _ in range(2))  # a command closes `app`
    declare(worker, release)
    fill(app, declare(app, release), engine)
    monkeypatch.setitem(sys.modules, "everything", SimpleNamespace(app=app))
    monkeypatch.setenv("ROWLOCK_APP", "everything:app")
    expected = {"outstanding_compensation", "held_group", "unreadable_row", "retrying", "dead", "paused_schedule"}

    def is_ready() -> bool:
        [status] = app.status().databases
        counts = status.running, status.due, status.waiting, status.dead
        return counts == (2, 4, 2, 6) and expected <= {each.kind for each in status.problems}

    visitor = Visitor(app.dashboard(authorize=by_name))
    with worker.worker_thread(), commands(capsys, tmp_path) as cli, visitor.client as client:
        try:
            wait_until(is_ready, what=lambda: str(app.status().databases))
            for value in (*read_everything(app), worker.metrics(), worker.health()):
                assert not LEAK.search(json.dumps(jsonable_encoder(value), allow_nan=False))
                assert pickle.loads(pickle.dumps(value)) == value

            pages = crawl(client, [Target("GET", "/"), Target("GET", "/metrics")])
            for hint in re.findall(r"\$ rowlock (.*)", cli("status").out):
                assert cli(*shlex.split(hint)).code == 0, hint
            refusing = {name for name, _ in all_commands()}
            for name, line in command_lines(app):
                result = cli(*line)
                if result.code == 0:
                    refusing.discard(name)
                assert result.code in {0, 1}, (line, result.err)
                assert not LEAK.search(result.out + result.err), (line, result)
                is_refused = result.code == 1 and not result.out  # `status` exits with 1, too, but prints its report
                assert "--json" not in line or is_refused or result.json is not None
            assert refusing == ALWAYS_EXIT_WITH_1
            for target, page in pages.items():
                response = page or target.send(client)
                assert response.status_code < 500, target
                assert not LEAK.search(response.text) or "/static/" in target.path, target
        finally:
            release.set()
