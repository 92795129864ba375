"""A program's logging configuration doesn't silence Rowlock by accident, but it can on purpose (S6)."""

from __future__ import annotations

import logging
import logging.config
from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import pytest

from rowlock import App
from rowlock.worker.monitoring.error_log import log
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
def test_a_program_can_silence_the_logger_on_purpose() -> None:  # contract: S6
    logging.config.dictConfig({"version": 1})
    log.disabled = True
    assert not log.isEnabledFor(logging.ERROR)
    log.disabled = False
    logging.config.dictConfig({"version": 1, "loggers": {"rowlock": {"level": "CRITICAL"}}})
    logging.config.dictConfig({"version": 1})
    assert not log.isEnabledFor(logging.ERROR)


SHOP = """
import logging.config
from rowlock import App

app = App("sqlite:///shop.db", max_attempts=1, timeout=60)
logging.config.dictConfig(dict(
    version=1, handlers=dict(out={"class": "logging.StreamHandler"}), root=dict(handlers=["out"], level="INFO")))

@app.job(executor="process")
def invoice() -> None:
    logging.getLogger("rowlock").warning("from-the-handlers-process")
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
