"""The log of `rowlock run`: readable lines with tracebacks, JSON, and a line for each ended attempt."""

import asyncio
import json
import logging
import re
import sys
import traceback
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Event, Lease, QueueTable
from rowlock.cli import attempt_log, logs
from rowlock.cli.attempt_log import AttemptLog
from rowlock.cli.logs import JsonFormatter, TextFormatter
from rowlock.testing import TestApp
from support.kill import Worker
from support.waiting import wait_until


def record(message: str, *args: object, name: str = "shop", **fields: object) -> logging.LogRecord:
    made = logging.LogRecord(name, logging.WARNING, __file__, 1, message, args, None)
    made.__dict__.update(fields)
    return made


def failed() -> logging.LogRecord:
    try:
        raise ValueError("404")
    except ValueError:
        return record("it failed", exc_info=sys.exc_info())


def test_a_line_has_its_time_in_utc_and_the_handlers_record() -> None:
    # contract: H5
    start = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z WARNING "
    assert re.fullmatch(start + "shop: 3 orders", TextFormatter().format(record("%d orders", 3)))
    fields = {"rowlock_job": "shop.pay", "rowlock_job_id": 42}
    assert TextFormatter().format(record("paid", **fields)).endswith(" shop: paid [job 42 ('shop.pay')]")


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_failed_row_is_called_a_row_and_its_traceback_starts_at_the_handler(
    caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    app = App("sqlite:///shop.db")
    app.on("settled")(AttemptLog())
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text), sa.Column("until", sa.DateTime)
    mails = sa.Table("mail", sa.MetaData(), *columns)

    def send(body: str) -> None:
        logging.getLogger("shop").info("sending")
        raise ValueError(body)

    async def asend(body: str) -> None:
        send(body)

    handler = send if kind == "sync" else asend
    table = QueueTable(mails, id="id", payload="body", lease="until", claim=Lease())
    subscription = app.subscribe(table)(handler)
    with TestApp(app) as t, caplog.at_level(logging.INFO):
        mails.create(t.engine())
        with t.engine().begin() as connection:
            subscription.insert("hello", connection=connection)
        t.drain(limit=1)
        assert traceback.extract_tb(t.failures[0].exception.__traceback__)[0].name == handler.__name__
    said = "\n".join(TextFormatter().format(line) for line in caplog.records)
    assert "shop: sending [row 1 ('mail')]" in said
    assert f"row 1 ('mail'): attempt 1 failed\nTraceback (most recent call last):\n  File \"{__file__}\"" in said
    assert "; the row is pending" in said


def test_an_exception_has_its_text_and_its_traceback() -> None:
    # contract: S6
    said = TextFormatter().format(failed())
    assert "shop: it failed\nTraceback (most recent call last):\n" in said
    assert said.endswith("ValueError: 404")


def test_json_is_one_object_per_line() -> None:
    # contract: H5
    said = JsonFormatter().format(failed())
    assert "\n" not in said
    told = json.loads(said)
    assert (told["level"], told["logger"], told["message"]) == ("WARNING", "shop", "it failed")
    assert told["exception"].endswith("ValueError: 404")
    # A field of the program's own can't take the place of the job.
    told = json.loads(
        JsonFormatter().format(record("a\nb", rowlock_job="pay", rowlock_job_id=7, job="x", order=object))
    )
    assert (told["message"], told["job"], told["job_id"], told["order"]) == ("a\nb", "pay", 7, "<class 'object'>")


def test_a_programs_own_configuration_stays(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    # contract: S6
    root, own = logging.getLogger(), logging.NullHandler()
    monkeypatch.setattr(root, "handlers", [own])
    level = root.level
    logs.set_up()
    assert (root.handlers, root.level) == ([own], level)
    monkeypatch.setattr(root, "handlers", [caplog.handler])
    logs.set_up("json")
    assert "--log-format json has no effect" in caplog.text


def test_the_run_time_doesnt_read_like_a_retrys_delay(caplog: pytest.LogCaptureFixture) -> None:  # contract: V2
    caplog.set_level(logging.INFO, "rowlock")
    AttemptLog()(Event("settled", 8, "pay", "default", 1, "retry", 3.0, "pending"))
    assert "asked for another attempt after running for 3.000 s;" in caplog.messages[0]


def test_an_interruption_is_not_blamed_on_a_shutdown(caplog: pytest.LogCaptureFixture) -> None:  # contract: V2
    caplog.set_level(logging.INFO, "rowlock")
    AttemptLog()(Event("settled", 8, "pay", "default", 1, "interrupted", 3.0, "pending"))  # as after a fail-over
    assert caplog.messages == ["job 8 ('pay'): attempt 1 was interrupted after 3.000 s; the job is pending"]


def test_an_expiry_is_not_logged_as_an_attempt(caplog: pytest.LogCaptureFixture) -> None:  # contract: E11
    caplog.set_level(logging.INFO, "rowlock")
    AttemptLog()(Event("settled", 8, "pay", "default", 0, "expired", None, "cancelled"))
    assert caplog.messages == ["job 8 ('pay'): expired before its next attempt; the job is cancelled"]


def test_above_fifty_attempts_a_second_logs_are_summarized(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: H5
    now = 100.0
    monkeypatch.setattr(attempt_log, "monotonic", lambda: now)
    caplog.set_level(logging.INFO, "rowlock")

    async def scenario() -> None:
        nonlocal now
        tell = AttemptLog()
        tell(Event("settled", 7, "pay", "default", 2, "failed", 0.25, "pending"))
        tell(Event("settled", 8, "pay", "default", 1, "interrupted", None, "pending"))  # it never started
        for _ in range(1_059):
            tell(Event("settled", 9, "pay", "default", 1, "succeeded", 0.001, "succeeded"))
        assert len(caplog.messages) == 50
        now += 1.5
        tell(Event("settled", 9, "pay", "default", 1, "succeeded", 0.001, "succeeded"))

    asyncio.run(scenario())
    assert caplog.messages[0] == "job 7 ('pay'): attempt 2 failed after 0.250 s; the job is pending"
    assert caplog.messages[50:] == [
        "1,010 more attempts ended: 1,010 succeeded",
        "job 9 ('pay'): attempt 1 succeeded after 0.001 s",
    ]
    assert caplog.records[0].__dict__["rowlock_job_id"] == 7


@pytest.mark.databases("sqlite", reason="H5: it is about the log")
async def test_what_a_handler_logs_carries_its_job_and_record(
    app_factory: Any, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: H5
    app, log = app_factory(), logging.getLogger("shop")
    caplog.set_level(logging.INFO, "shop")

    def pay(ctx: Context) -> None:
        log.info("paying", extra={"job": "a field of the program's own"})

    async def apay(ctx: Context) -> None:
        await asyncio.create_task(asyncio.to_thread(pay, ctx))

    jobs = [app.job(name=each.__name__, max_attempts=1, timeout=30)(each) for each in (pay, apay)]
    with TestApp(app) as t:
        made = [job.enqueue().id for job in jobs]
        assert await t.adrain() == 2
    log.info("outside")
    fields = [(line.__dict__.get("rowlock_job"), line.__dict__.get("rowlock_job_id")) for line in caplog.records]
    assert sorted(fields[:2], key=str) == sorted(zip(["pay", "apay"], made, strict=True), key=str)
    assert fields[2] == (None, None)


@pytest.mark.rest
@pytest.mark.parametrize("executor", ["thread", "process"])
def test_a_program_that_configures_only_its_own_logger_gets_each_line_once(tmp_path: Path, executor: str) -> None:
    # contract: S6
    (tmp_path / "shop.py").write_text(OWN_LOGGER.format(executor=executor))
    worker = Worker([sys.executable, "-m", "rowlock", "run", "shop:app"], tmp_path, "", 0)
    try:
        wait_until(lambda: "attempt 1 succeeded" in worker.stderr, 60)
    finally:
        worker.reap()
    assert [worker.stderr.count(line) for line in ("own-line", "library-info", "library-warning")] == [1, 0, 1]


OWN_LOGGER = """
import logging.config
from rowlock import App

logging.config.dictConfig(dict(
    version=1, disable_existing_loggers=False, handlers=dict(out={{"class": "logging.StreamHandler"}}),
    loggers=dict(shop=dict(handlers=["out"], level="INFO"))))
app = App("sqlite:///shop.db")

@app.job(max_attempts=1, timeout=60, executor={executor!r})
def greet() -> None:
    logging.getLogger("shop.mail").info("own-line")
    logging.getLogger("library").info("library-info")
    logging.getLogger("library").warning("library-warning")

app.migrate()
greet.using(key="once").enqueue()
"""
