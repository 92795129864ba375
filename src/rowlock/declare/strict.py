"""What `rowlock check --strict` reports and `App(strict=True)` refuses: jobs that work, but aren't fully typed."""

from collections.abc import Iterator
from typing import Any

from rowlock.errors import DeclarationError
from rowlock.model.jobs.job import Job
from rowlock.worker.feature import features_of
from rowlock.worker.setup.app_view import AppView
from rowlock.worker.setup.findings import Finding

_ADVICE = {
    "untyped": "has no type, or is Any, so it accepts any JSON value. Add a specific type.",
    "union": "is a union other than X | None. Use one type, or separate parameters.",
}


def strict_findings(app: AppView) -> Iterator[Finding]:
    """Yield a finding for each untyped parameter and each union other than `X | None`, and the features' findings."""
    for job in dict.fromkeys(app.declared_jobs.values()):
        yield from _job_findings(app, job)


def refuse_loose_types(app: AppView, job: Job[Any, Any]) -> None:
    """Raise `DeclarationError` if `rowlock check --strict` would report the job."""
    if messages := [finding.message for finding in _job_findings(app, job)]:
        raise DeclarationError(f"{job._definition.site}: strict mode refuses {' Also, '.join(messages)}")


def _job_findings(app: AppView, job: Job[Any, Any]) -> Iterator[Finding]:
    if not job._definition.can_be_typed:
        return
    for code, path in job._definition.parameters.loosely_typed:
        site = job._definition.site
        yield Finding(site.file, site.line, code, f"job {job.name!r}: {path} {_ADVICE[code]}")
    for feature in features_of(app):
        yield from feature.check_strict(job)
