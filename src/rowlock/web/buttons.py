"""The actions that the dashboard offers for a job. They follow from the table of transitions."""

from dataclasses import replace

from rowlock.features.steps.outstanding_compensations import COMPENSATION_JOBS
from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.store.admin.cancel import CANCELS
from rowlock.store.admin.failures import FailureSummary
from rowlock.store.admin.records import JobRecord
from rowlock.store.jobs import transitions

_TRANSITIONS = {  # the most common first
    "run_now": [transitions.RUN_NOW],
    "prioritize": [transitions.UPDATE],
    "cancel": [each._replace(sources=transitions.ACTIVE) for each in CANCELS],
    "rerun": [transitions.RERUN],
    "replay_runnable": [transitions.UNBLOCK],
    "replay": [transitions.REPLAY, transitions.REPLAY_COMPENSATIONS],
    "compensate": [transitions.CANCEL_SAGA._replace(sources=transitions.DEAD_LETTERS)],
    "purge": [transitions.PURGE],
}


def actions_for_state(state: State) -> list[str]:
    """Return the actions that can apply to jobs in this state."""
    return [action for action, choices in _TRANSITIONS.items() if any(state in each.sources for each in choices)]


def allowed_actions(actions: list[str], *records: JobRecord) -> list[str]:
    """Return those of the actions that apply to at least one of the jobs."""
    return [each for each in actions if any(transitions.choose(job, *_TRANSITIONS[each]) for job in records)]


def group_actions(group: FailureSummary) -> list[str]:
    """Return the actions that apply to at least one job of a failure group. Their previews leave out the others."""
    awaits_deploy = group.category in {ErrorCategory.UNKNOWN_JOB, ErrorCategory.SCHEMA_MISMATCH}
    actions = ["replay_runnable" if awaits_deploy else "replay", "compensate", "purge"]
    if group.state is State.PENDING:
        actions = ["run_now", "cancel"]
    # A transition depends only on these two fields.
    kinds = (replace(group.latest, state=group.state, compensation=phase) for phase in group.compensations)
    return allowed_actions(actions, *kinds)


def action_condition(action: str) -> str:
    """Return the SQL condition for the jobs that an action changes. The caller must check their state."""
    applies = f"({' OR '.join(each.condition for each in _TRANSITIONS[action])})"
    return f"{applies} AND id NOT IN ({COMPENSATION_JOBS})" if action in {"cancel", "compensate", "purge"} else applies
