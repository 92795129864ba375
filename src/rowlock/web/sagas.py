"""The actions that apply to jobs with compensations. `store/admin/` refuses or skips the others."""

from __future__ import annotations

from rowlock.features.steps.outstanding import COMPENSATION_JOBS
from rowlock.model.steps import Compensation
from rowlock.store.admin.records import JobRecord
from rowlock.store.jobs.endings import IS_CLOSED, IS_DEFERRED, MAY_NOT_END

CONDITIONS = {
    "replay": f"NOT {IS_CLOSED}",
    "run_now": f"NOT {IS_DEFERRED}",
    "purge": f"({MAY_NOT_END}) IS NOT TRUE AND id NOT IN ({COMPENSATION_JOBS})",
    "cancel": f"NOT {IS_DEFERRED} AND id NOT IN ({COMPENSATION_JOBS})",
    "compensate": f"compensation = '{Compensation.OUTSTANDING}' AND id NOT IN ({COMPENSATION_JOBS})",
}
"""For each action, the SQL condition that it doesn't skip a job."""
_REFUSED: dict[str | None, set[str]] = {
    None: {"compensate"},
    Compensation.OUTSTANDING: {"purge"},
    Compensation.RUNNING: {"compensate", "purge", "cancel", "run_now", "signal"},
}
_CLOSED = {"compensate", "replay", "replay_runnable", "signal"}


def allowed(actions: list[str], *records: JobRecord) -> list[str]:
    """Return those of the actions that apply to at least one of the jobs."""
    return [each for each in actions if any(each not in _REFUSED.get(job.compensation, _CLOSED) for job in records)]
