"""The time for which a schedule has enqueued a job.

It is stored in a header, because every retry, wait and replay moves the job's `run_at`.
"""

from collections.abc import Mapping
from datetime import datetime

import msgspec

from rowlock.model.attempts.context import headers_of
from rowlock.model.jobs.enqueue_options import SCHEDULED_HEADER, EnqueueRequest


def with_scheduled_time(request: EnqueueRequest, at: datetime) -> EnqueueRequest:
    """Return a copy of the request for the run at this time. The header doesn't count towards the user's limits."""
    # msgspec refuses freezegun's `datetime`
    headers = {**headers_of(request.headers), SCHEDULED_HEADER: at.isoformat()}
    return msgspec.structs.replace(request, run_at=at, headers=msgspec.json.encode(headers).decode())


def split_scheduled_time(stored: str | None) -> tuple[datetime | None, Mapping[str, str] | str | None]:
    """Return a job's scheduled time, if it has one, and its other headers.

    Handlers get only the others, because they may pass their headers on to jobs that no schedule has enqueued.
    """
    if stored is None or SCHEDULED_HEADER not in str(stored):  # spare other jobs the parsing
        return None, stored
    headers = dict(headers_of(stored))
    try:
        return datetime.fromisoformat(headers.pop(SCHEDULED_HEADER)), headers
    except KeyError, ValueError:  # damaged headers don't fail an attempt
        return None, stored
