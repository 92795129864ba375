"""Whatever order threads report events in, an attempt keeps its outcome, and a lost record stays lost."""

from rowlock.worker.attempts.states import CLOSED_STATES, HELD_STATES, LOST_STATES, TRANSITIONS, AttemptState, Trigger


def after(state: AttemptState, trigger: Trigger) -> AttemptState:
    return TRANSITIONS.get((state, trigger), state)


def test_closed_and_lost_are_final_and_have_one_event_each() -> None:
    for state in AttemptState:
        for trigger in Trigger:
            assert (after(state, trigger) in CLOSED_STATES) == (state in CLOSED_STATES or trigger is Trigger.CLOSE)
            assert (after(state, trigger) in LOST_STATES) == (state in LOST_STATES or trigger is Trigger.LOSE)


def test_a_commit_begins_only_while_the_record_is_held() -> None:
    for state in AttemptState:
        assert (after(state, Trigger.BEGIN_COMMIT) is AttemptState.COMMITTING) == (state in HELD_STATES)
