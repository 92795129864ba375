"""Add the job's name and id to every log record that a handler emits, on any logger."""

import logging
from typing import Any

from rowlock.model.messages.log import job_fields
from rowlock.worker.attempts.stray_tasks import current


class _WithFields:
    """A factory of log records. It adds the `job_fields`."""

    def __init__(self, make: Any) -> None:
        self._make = make

    def __call__(self, *args: Any, **more: Any) -> logging.LogRecord:
        line: logging.LogRecord = self._make(*args, **more)
        attempt = current.get()
        if attempt is not None and line.name != "rowlock":  # Rowlock's logger passes these in `extra`
            record = attempt.record
            vars(line).update(job_fields(record.id, record.job, attempt.database, record.token, record.is_row))
        return line


def install() -> None:
    """Install the log record factory for this process. Logging outside handlers is unaffected."""
    make = logging.getLogRecordFactory()
    if not isinstance(make, _WithFields):
        logging.setLogRecordFactory(_WithFields(make))
