"""Redact fields that can contain job arguments, for users without the `payloads` permission."""

from dataclasses import replace

from rowlock.admin.schemas.sums import SharedFailure
from rowlock.model.admin.access import Access
from rowlock.store.admin.explain import HIDDEN, Explanation, Reason
from rowlock.store.admin.records import JobRecord
from rowlock.store.failed_attempts import FailedAttempt


def visible_record(access: Access, record: JobRecord) -> JobRecord:
    """Return the job as this reader may see it."""
    if access.payloads:
        return record
    return replace(
        record,
        headers={},
        error_summary=None,
        lock_name=record.lock_name and HIDDEN,
        limit_name=record.limit_name and HIDDEN,
        progress=record.progress and replace(record.progress, note=None),
    )


def visible_attempt(access: Access, attempt: FailedAttempt) -> FailedAttempt:
    """Return the failed attempt as this reader may see it."""
    return attempt if access.payloads else replace(attempt, error_text=attempt.error_text and HIDDEN)


def visible_failure(access: Access, failure: SharedFailure) -> SharedFailure:
    """Return the failure group as this reader may see it."""
    return replace(failure, latest=visible_record(access, failure.latest), compared_error=None)


def visible_explanation(access: Access, explanation: Explanation) -> Explanation:
    """Return the explanation without the name of a lock or limit, unless this reader may see it."""
    if access.payloads or explanation.reason not in {Reason.LOCKED, Reason.LIMITED}:
        return explanation
    obstacle = (
        f"lock, which job {explanation.facts['holder']} has now" if explanation.reason is Reason.LOCKED else "limit"
    )
    sentence = f"it is due, and waits for its {obstacle}"
    return replace(explanation, sentence=sentence, clauses=(sentence,), facts={})
