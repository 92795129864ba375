"""A program's logging configuration doesn't silence Rowlock by accident, but it can on purpose (S6)."""

import asyncio
import logging
import logging.config
import re
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

import rowlock
from rowlock import App
from rowlock.errors import StartRefused
from rowlock.model.messages.log import log
from rowlock.model.settings.settings import HttpSettings
from rowlock.worker.handler_processes.messages import Logged
from rowlock.worker.monitoring.error_log import log_failure
from rowlock.worker.process.http import Http
from support.zygote import run_python

INI = "[loggers]\nkeys=root\n[handlers]\nkeys=\n[formatters]\nkeys=\n[logger_root]\nhandlers=\n"


@pytest.fixture
def own_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo a test's configuration, and keep it from closing pytest's handlers."""
    monkeypatch.setattr(logging.config, "_clearExistingHandlers", lambda: None)
    loggers = [logging.root, *(each for each in log.manager.loggerDict.values() if isinstance(each, logging.Logger))]
    before = [(each.disabled, each.level, each.propagate, each.handlers[:]) for each in loggers]
    yield
    for each, (disabled, level, propagate, handlers) in zip(loggers, before, strict=True):
        each.disabled, each.propagate, each.handlers = disabled, propagate, handlers
        each.setLevel(level)


@pytest.mark.usefixtures("own_logging")
def test_an_embedded_worker_logs_after_a_later_dictconfig(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    # contract: S6
    app, other = App(f"sqlite:///{tmp_path}/jobs.db"), logging.getLogger("other")

    @app.job(name="invoice", max_attempts=1, timeout=30)
    def invoice() -> None:
        logging.config.dictConfig({"version": 1})
        raise KeyError("vat_id")

    app.migrate()
    invoice.enqueue()
    app.run_burst()
    app.close()
    assert "vat_id" in caplog.text
    assert other.disabled


@pytest.mark.usefixtures("own_logging")
def test_fileconfig_leaves_the_logger_on() -> None:  # contract: S6
    logging.config.fileConfig(StringIO(INI))
    assert log.isEnabledFor(logging.ERROR)


@pytest.mark.usefixtures("own_logging")
def test_disabled_doesnt_silence_the_logger(caplog: pytest.LogCaptureFixture) -> None:  # contract: S6
    logger = logging.getLogger("rowlock")
    logger.disabled = True
    log.error("direct", extra={"rowlock_job": "invoice"})
    log_failure(None, "helper", extra={"rowlock_job": "invoice"})
    logger.disabled = True
    Logged(caplog.records[0], frozenset()).write()  # from a handler process
    lines = [(each.name, each.funcName, vars(each)["rowlock_job"]) for each in caplog.records]
    assert lines == [("rowlock", "test_disabled_doesnt_silence_the_logger", "invoice")] * 3


@pytest.mark.usefixtures("own_logging")
def test_a_log_handler_that_raises_stops_no_job(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # contract: R4
    class Broken(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise OSError

    app = App(f"sqlite:///{tmp_path}/jobs.db")

    @app.job(name="invoice", max_attempts=1, timeout=30)
    async def invoice() -> None:
        raise KeyError

    app.migrate()
    jobs = [invoice.enqueue(), invoice.enqueue()]
    log.logger.addHandler(Broken())
    log.logger.setLevel(logging.DEBUG)
    assert app.run_burst()
    assert [app.jobs.get(job.id).state for job in jobs] == ["dead", "dead"]
    app.close()
    assert capsys.readouterr().err.count("attempt 1 of 1 failed") == 2


def test_every_module_uses_the_one_logger() -> None:  # contract: S6
    files = Path(rowlock.__file__).parent.rglob("*.py")
    assert [each.name for each in files if re.search(r'getLogger\((f?"rowlock|__name__)', each.read_text())] == [
        "log.py"
    ]


@pytest.mark.usefixtures("own_logging")
def test_its_level_silences_the_logger() -> None:  # contract: S6
    logging.config.dictConfig({"version": 1, "loggers": {"rowlock": {"level": "CRITICAL"}}})
    logging.config.dictConfig({"version": 1})
    assert not log.isEnabledFor(logging.ERROR)


@pytest.mark.usefixtures("own_logging")
def test_a_failed_startup_of_the_http_app_is_logged_after_a_dictconfig(caplog: pytest.LogCaptureFixture) -> None:
    # contract: S6
    async def site(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        logging.config.dictConfig({"version": 1})
        await send({"type": "lifespan.startup.failed", "message": "no vat_id"})

    with pytest.raises(StartRefused):
        asyncio.run(Http(site, HttpSettings(host="127.0.0.1", port=0), lambda: None).listen())
    assert "no vat_id" in caplog.text


SHOP = """
import logging.config
from rowlock import App
from rowlock.model.messages.log import log

app = App("sqlite:///shop.db", max_attempts=1, timeout=60)
logging.config.dictConfig(dict(
    version=1, handlers=dict(out={"class": "logging.StreamHandler"}), root=dict(handlers=["out"], level="INFO")))

@app.job(executor="process")
def invoice() -> None:
    log.warning("from-the-handlers-process")
    raise KeyError("vat_id")

app.migrate()
invoice.using(key="once").enqueue()
"""


@pytest.mark.rest
def test_rowlock_run_and_its_handler_processes_log_after_a_dictconfig(tmp_path: Path) -> None:  # contract: S6
    (tmp_path / "shop.py").write_text(SHOP)
    done = run_python("-m", "rowlock", "run", "shop:app", "--burst", folder=tmp_path, timeout=60)
    assert "from-the-handlers-process\n" in done.stderr
    assert "KeyError: 'vat_id'" in done.stderr
