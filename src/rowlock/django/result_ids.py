"""The ids of `TaskResult`s: a job's number with a signature, such as "42-task-9f86d081884c7d659a2feaa0c55ad015".

Views hand these ids to browsers, and call `get_result` with what comes back. Django's other backends make them random,
so few views check whose result it is. With bare numbers, each user could read all results.
"""

import secrets
from contextlib import suppress

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import constant_time_compare, salted_hmac

from rowlock.model.helpers.validation import RESULT_ID_MARK, parsed_job_id

_PROCESS_KEY = secrets.token_hex(32)
"""The key in a project without a SECRET_KEY. Its ids are valid only in this process."""


def result_id(job_id: int) -> str:
    """Return the id of a job's result. It has at most 57 characters, and is a valid slug."""
    return _signed(job_id, _keys()[0])


def job_id_of(result_id: str) -> int | None:
    """Return the job's number if the id was signed with SECRET_KEY or one of its fallbacks. Otherwise return None."""
    job_id = parsed_job_id(result_id)
    if job_id is not None and any(constant_time_compare(result_id, _signed(job_id, key)) for key in _keys()):
        return job_id
    return None


def _signed(job_id: int, key: str) -> str:
    signature = salted_hmac("rowlock.django.result_ids", str(job_id), secret=key, algorithm="sha256").hexdigest()
    return f"{job_id}{RESULT_ID_MARK}{signature[:32]}"


def _keys() -> list[str]:
    with suppress(ImproperlyConfigured):
        return [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    return [_PROCESS_KEY]
