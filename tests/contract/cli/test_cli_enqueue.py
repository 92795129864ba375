"""`rowlock jobs enqueue`."""

# contract: O10

import importlib
import io
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from support.all_or_nothing import refusing
from support.cli import Result, commands
from support.databases import Database
from support.django_site import Site, all_drivers

Cli = Callable[..., Result]
only_logic = pytest.mark.databases("sqlite", reason="O10: this doesn't depend on the database")

PROGRAM = """
import os
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from uuid import UUID

import pydantic
from rowlock import App, Context, Dead, Id

app = App(os.environ["DESK_URL"], max_attempts=1, timeout=30)
app.before_enqueue(lambda _job, headers: headers.update(origin="hook"))
calls = []

class Article:
    id: int

class Author(pydantic.BaseModel):
    age: pydantic.PositiveInt

@dataclass
class Order:
    article: Id[Article]
    price: Decimal
    at: datetime
    token: UUID
    author: Author

@app.job(name="typed", lock="article:{article}")
def typed(ctx: Context, order: Order, copies: pydantic.PositiveInt = 1) -> None:
    calls.append((order, copies))

@app.job(name="echo", keep_result="1h", expires="1d")
def echo(value=None, /, *more, **options) -> dict:
    if value == "no":
        raise Dead("refused")
    return {"value": value, "more": more, **options} if more else value

@app.job(name="quiet")
def quiet() -> None: ...

def signature() -> None: ...

app.declare("theirs", signature=signature)
"""
CELERY_PROGRAM = """
from celery import Celery
from rowlock import App
from rowlock.celery import attach

app, celery = App({url!r}), Celery("proj")
attach(celery, app)

@celery.task
def add(a, b): ...
"""
ORDER = {
    "article": 7,
    "price": "9.90",
    "at": "2027-01-31T09:00:00Z",
    "token": str(UUID(int=1)),
    "author": {"age": 40},
}


@pytest.fixture
def cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Cli]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("ROWLOCK_APP", "desk:app")
    with commands(capsys, tmp_path) as run:
        yield partial(run, "jobs", "enqueue")


@pytest.fixture
def desk(cli: Cli, database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The program's module."""
    monkeypatch.setenv("DESK_URL", database.url)
    Path("desk.py").write_text(PROGRAM)
    module = importlib.import_module("desk")
    with closing(module.app):
        module.app.migrate()
        yield module


@pytest.fixture
def worked(desk: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a worker while the command waits. A command closes the application, so none can run across commands."""
    wait = desk.app._results.wait_for_json

    def with_worker(*args: Any) -> Any:
        with desk.app.worker_thread():
            return wait(*args)

    monkeypatch.setattr(desk.app._results, "wait_for_json", with_worker)


@pytest.mark.sql
def test_a_job_gets_typed_arguments_options_and_an_audit_entry(cli: Cli, desk: Any) -> None:
    command = ("typed", "--arguments", json.dumps({"order": ORDER}), "--key", "k", "--priority", "3", "--by", "ann")
    first = cli(*command, "--json").json
    id = first["id"]
    assert first == {"id": id, "created": True, "state": "pending"}
    assert cli(*command).out == f"job {id} already has this key, so no new job was enqueued\n"

    record = desk.app.jobs.get(id)
    assert (record.key, record.priority, record.lock_name, record.headers) == ("k", 3, "article:7", {"origin": "hook"})
    [entry] = desk.app.audit.list(action="enqueue").items
    assert (entry.detail, entry.count, entry.by) == ({"id": id, "job": "typed"}, 1, "ann")
    desk.app.run_burst()
    order = desk.Order(7, Decimal("9.90"), datetime(2027, 1, 31, 9, tzinfo=UTC), UUID(int=1), desk.Author(age=40))
    assert desk.calls == [(order, 1)]


@pytest.mark.sql
def test_a_job_isnt_stored_without_its_audit_entry(cli: Cli, desk: Any) -> None:
    with refusing(1, after="INTO rowlock_job ") as refused:
        assert cli("quiet").sentence
    assert refused
    assert desk.app.jobs.list().items == []


@only_logic
def test_a_time_and_a_queue(cli: Cli, desk: Any) -> None:
    assert cli("quiet", "--run-at", "2090-01-31T10:00+01:00", "--queue", "slow").out == "job 1 was enqueued\n"
    cli("theirs", "--delay", "2h")
    delayed, timed = desk.app.jobs.list().items
    assert (timed.run_at, timed.queue) == (datetime(2090, 1, 31, 9, tzinfo=UTC), "slow")
    assert delayed.run_at - delayed.created_at == timedelta(hours=2)


@only_logic
def test_bad_input_is_explained_and_writes_nothing(cli: Cli, desk: Any) -> None:
    def order(**fields: Any) -> tuple[str, ...]:
        return "typed", "--arguments", json.dumps({"order": ORDER | fields})

    for command, expected in {
        ("quite",): "did you mean",
        ("typed",): "order: is missing",
        ("typed", '{"order": 1}'): "--arguments",
        ("typed", "--arguments", '{"ordre": 1}'): "did you mean",
        ("typed", "--arguments", '{"ctx": 1}'): "is the Context",
        ("typed", "--arguments", json.dumps({"order": ORDER, "copies": 0})): "copies: violates a constraint",
        order(price=9.9): "order.price: needs a string",
        order(at="2027-01-31T09:00:00"): "order.at",
        order(article="7"): "order.article",
        order(author={"age": -1}): "order.author",
        ("echo", "--arguments", "{value: 1}"): "valid JSON object",
        ("echo", "--arguments", "[1]"): "valid JSON object",
        ("echo", "--arguments", '{"value": "\udcff"}'): "valid JSON object",
        ("echo", "--arguments", '{"value": ' + "[" * 200 + "]" * 200 + "}"): "nested",
        ("echo", "--arguments", json.dumps({"value": "x" * 2**20})): "payload_max",
        ("echo", "--delay", "2d"): "would expire",
        ("echo", "--delay", "soon"): "delay",
        ("echo", "--delay", "1h", "--run-at", "2027-01-31T09:00Z"): "not both",
        ("echo", "--run-at", "2027-01-31T09:00"): "with a zone",
        ("echo", "--priority", "-1"): "priority",
        ("echo", "--wait", "long"): "--wait",
        ("echo", "--database", "other"): "no database",
    }.items():
        assert expected in cli(*command).sentence
    for option in "--arguments", "--key", "--by":
        refused = cli("echo", option, "")
        assert (refused.code, "is empty" in refused.err) == (2, True)
    assert desk.app.jobs.list().items == desk.app.audit.list().items == []


@only_logic
@pytest.mark.usefixtures("worked")
def test_json_from_standard_input_stays_data(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: Z4
    Path("bait.py").write_text("")
    forged = {"$tagged": {"$model": ["bait:Quote", {"name": "Müller"}]}}
    for given, expected in (
        ({"value": forged}, forged),
        ({"value": 1, "more": [forged], "options": {"a": 2}}, {"value": 1, "more": [forged], "a": 2}),
    ):
        stdin = io.BytesIO(json.dumps(given, ensure_ascii=False).encode())
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin, encoding="ascii"))
        result = cli("echo", "--arguments", "-", "--wait", "1m")
        assert (result.code, result.json) == (0, expected)
    assert "bait" not in sys.modules


@only_logic
@pytest.mark.usefixtures("worked")
def test_the_exit_code_says_how_the_wait_ended(cli: Cli, desk: Any) -> None:
    for id, (command, code, state, value) in enumerate(
        [
            (("echo", "--arguments", '{"value": {"a": 1}}', "--wait", "1m"), 0, "succeeded", {"a": 1}),
            (("quiet", "--wait", "1m"), 0, "succeeded", None),
            (("echo", "--arguments", '{"value": "no"}', "--wait", "1m"), 3, "dead", None),
            (("theirs", "--wait", "0"), 4, None, None),
        ],
        start=1,
    ):
        result = cli(*command, "--json")
        assert (result.code, result.json) == (code, {"id": id, "created": True, "state": state, "result": value})
        assert result.err.startswith(f"job {id} was enqueued\n")
    assert desk.app.jobs.get(4).state == "pending"


@pytest.mark.rest
@only_logic
def test_a_celery_task_is_refused_with_the_command_that_sends_it(database: Database, tmp_path: Path) -> None:
    (tmp_path / "proj.py").write_text(CELERY_PROGRAM.format(url=database.url))

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([sys.executable, "-m", *command], cwd=tmp_path, capture_output=True, text=True)

    run("rowlock", "migrate", "proj:app")
    refused = run("rowlock", "jobs", "enqueue", "proj.add", "proj:app")
    assert (refused.returncode, "`celery -A … call proj.add`" in refused.stderr) == (1, True)
    run("celery", "-A", "proj:celery", "call", "proj.add", "--args", "[1, 2]")
    with database.connect() as conn:
        assert conn.exec_driver_sql("SELECT job FROM rowlock_job").all() == [("proj.add",)]


@pytest.mark.rest
@all_drivers
def test_a_django_task(database: Database, driver: str, tmp_path: Path) -> None:
    # contract: G1
    script = """
        import io, json
        from contextlib import suppress
        from django.core.management import CommandError
        from rowlock.django.result_ids import result_id

        def enqueue(name, arguments, *options):
            out, err = io.StringIO(), io.StringIO()
            command = ("jobs", "enqueue", f"shop.tasks.{name}", "--arguments", json.dumps(arguments), "--json")
            with suppress(CommandError):
                call_command("rowlock", *command, *options, stdout=out, stderr=err)
            return json.loads(out.getvalue())["id"] if out.getvalue() else err.getvalue()

        assert "Queue 'nowhere'" in enqueue("echo", {}, "--queue", "nowhere")
        assert "priority" in enqueue("echo", {}, "--priority", "201")
        assert "doc: is missing" in enqueue("index", {})
        assert app.jobs.list().items == []

        indexed = enqueue("index", {"doc": 7, "version": 2}, "--priority", "90", "--queue", "mail")
        assert tasks.index.enqueue(7).id == result_id(indexed)  # it has the task's key
        task = tasks.index.get_result(result_id(indexed)).task
        assert (task.priority, task.queue_name) == (10, "mail")
        moved = enqueue("third_party", {}, "--queue", "default", "--key", "own", "--run-at", "2090-01-01T00:00Z")
        record = app.jobs.get(moved)
        assert (record.queue, record.key, record.run_at.year) == ("default", "own", 2090)
        assert tasks.third_party.get_result(result_id(moved)).task.run_after == record.run_at
        decorated = enqueue("decorated", {"number": 5})
        enqueue("typed", {"day": "2027-01-31"})
        assert len(app.audit.list(action="enqueue").items) == 4

        app.run_burst()
        assert tasks.index.get_result(result_id(indexed)).return_value == 2
        assert tasks.decorated.get_result(result_id(decorated)).return_value == ["client", 5]
        assert texts() == ["year 2027"]
    """
    with Site(tmp_path, database.url, driver) as site:
        site.run(script, migrate=True)
        site.worker()
        command = ("rowlock", "jobs", "enqueue", "shop.tasks.echo", "--wait", "1m")
        assert site.manage(*command, "--arguments", '{"value": "hello"}').startswith('"hello"\n')
        assert site.manage(*command).endswith(" succeeded\n")  # Django's tasks store no None


@only_logic
@pytest.mark.rest
def test_a_debounced_django_task_says_so_and_refuses_to_wait(database: Database, tmp_path: Path) -> None:
    # contract: G1
    script = """
        import io, json
        from contextlib import suppress
        from django.core.management import CommandError

        def enqueue(version, *options):
            out, arguments = io.StringIO(), json.dumps({"doc": 7, "version": version})
            command = ("jobs", "enqueue", "shop.tasks.index", "--arguments", arguments)
            with suppress(CommandError):
                call_command("rowlock", *command, *options, stdout=out, stderr=out)
            return out.getvalue()

        assert "Leave out --wait" in enqueue(1, "--wait", "1s")
        assert app.jobs.list().items == []
        assert "was enqueued" in enqueue(2)
        assert "was debounced" in enqueue(3)
        assert len(app.jobs.list().items) == 1
        assert len(app.audit.list(action="enqueue").items) == 2
    """
    settings = 'TASKS["default"]["OPTIONS"] = OPTIONS | {"TASKS": {"shop.tasks.index": {"debounce": "10m"}}}'
    with Site(tmp_path, database.url, settings=settings) as site:
        site.run(script, migrate=True)


@only_logic
def test_a_command_says_that_it_reads_a_bare_number_as_seconds(cli: Any, desk: Any) -> None:
    cli = cli.func  # any command, not only `jobs enqueue`
    id = str(cli("jobs", "enqueue", "quiet", "--json").json["id"])
    for *command, option in [
        ("jobs", "enqueue", "quiet", "--delay"),
        ("jobs", "update", id, "--delay"),
        ("jobs", "list", "--timeout"),
        ("status", "--max-wait"),
        ("migrate", "--lock-wait"),
    ]:
        assert "90 has no unit, so it is read as 90 seconds." in cli(*command, option, "90").err
        assert "no unit" not in cli(*command, option, "90s").err
        assert "no unit" not in cli(*command, option, "90", "--json").err  # or cron would send mail
    assert "read as 0.01 seconds." in cli("jobs", "enqueue", "quiet", "--wait", "0.01").err
    assert "no unit" not in cli("jobs", "enqueue", "quiet", "--wait", "0").err
    assert "read as" not in cli("jobs", "list", "--older-than", "90").sentence
    for interval in ("90", "every 90"):
        assert "read as 90 seconds." in cli("schedules", "put", "often", "quiet", interval).err
    assert timedelta(0) < desk.app.jobs.get(id).run_at - datetime.now(UTC) <= timedelta(seconds=90)
