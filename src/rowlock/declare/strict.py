"""What `rowlock check --strict` reports: things that work, but that a fully typed program shouldn't have."""

from __future__ import annotations

from collections.abc import Iterator

from rowlock.worker.application import AppView
from rowlock.worker.feature import features_of
from rowlock.worker.findings import Finding

_ADVICE = {
    "untyped": "has no type, or Any, so any JSON value passes; annotate it",
    "union": "is a union other than X | None; use one type, or separate parameters",
}


def strict_findings(app: AppView) -> Iterator[Finding]:
    """Yield untyped parameters, unions other than optional, and what the features find."""
    for job in dict.fromkeys(job for job in app.declared_jobs.values() if job._can_be_typed):
        for code, path in job._parameters.loosely_typed:
            yield Finding(job.file, job.line, code, f"job {job.name!r}: {path} {_ADVICE[code]}")
        for feature in features_of(app):
            yield from feature.check_strict(job)
