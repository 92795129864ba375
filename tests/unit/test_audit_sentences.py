"""Each entry of the audit log reads as a sentence, with the details that versions 0.1 to 0.3 write (O6)."""

from datetime import UTC, datetime
from typing import Any

import pytest

from rowlock.admin.audit import entry_in_words
from rowlock.types import Action, AuditEntry

ROWS = {"queue": "letter", "table": "dead_letter"}
SENTENCES: list[tuple[str, dict[str, Any], int, str]] = [
    ("enqueue", {"id": 7, "job": "send"}, 1, "Enqueued 'send' as job 7."),
    ("replay", {"id": 7, "force": True}, 1, "Replayed job 7 with force."),
    ("replay", {}, 1200, "Replayed 1,200 jobs."),
    (
        "replay",
        {"state": "dead", "error_class": "OSError", "since": 5400.0},
        3,
        "Replayed 3 jobs, selected by state 'dead', error class 'OSError', age less than 1 hour 30 minutes.",
    ),
    ("replay", {"ids": "7 9"}, 2, "Replayed 2 jobs, selected by ids 7, 9."),
    ("replay", {"ids": "7 9"}, 1, "Replayed 1 job, selected by ids 7, 9."),
    (
        "replay",
        ROWS | {"rows": list(map(str, range(1, 49)))},
        48,
        "Replayed 48 dead rows of queue 'letter' in table 'dead_letter', with ids 1, 2, 3, 4, 5 and 43 more.",
    ),
    ("purge", ROWS | {"rows": ["a b"]}, 1, "Purged 1 dead row of queue 'letter' in table 'dead_letter', with id a b."),
    ("purge", ROWS, 51, "Purged 51 dead rows of queue 'letter' in table 'dead_letter'."),
    (
        "purge",
        {"queue": "mail", "search": "(not recorded)"},
        2,
        "Purged 2 jobs, selected by queue 'mail', search (not recorded).",
    ),
    ("cancel", {"id": 7, "database": "west"}, 1, "Cancelled job 7 in database 'west'."),
    ("cancel", {"state": "dead", "ids": "12"}, 1, "Started the compensations of job 12, selected by state 'dead'."),
    ("cancel", {"state": "dead", "force": True}, 2, "Cancelled 2 jobs with force, selected by state 'dead'."),
    ("cancel", {"parent": 4}, 3, "Cancelled 3 jobs started by job 4."),
    ("cancel", {"orphans": True}, 1, "Cancelled 1 job whose parents had given up."),
    ("run_now", {"failing": True, "priority": 0}, 2, "Skipped the wait of 2 jobs, selected by failing, priority 0."),
    ("rerun", {"id": 7}, 1, "Reran job 7."),
    ("update", {"id": 7, "delay_ms": 7_200_000, "priority": 0}, 1, "Set job 7 to run in 2 hours, priority 0."),
    ("update", {"id": 7, "run_at": "2027-01-31 09:00:00+00:00"}, 1, "Set job 7 to run at 2027-01-31 09:00:00+00:00."),
    ("prioritize", {"priority": 100, "to": 0}, 2, "Set 2 jobs to priority 0, selected by priority 100."),
    ("signal", {"id": 7, "name": "approval"}, 1, "Sent signal 'approval' to job 7."),
    (
        "signal",
        {"id": 7, "name": "approval", "step": "manager", "answer": "no"},
        1,
        "Sent signal 'approval' to job 7, with step 'manager', answer 'no'.",
    ),
    (
        "discard_signal",
        {"id": 7, "name": "{a}", "signal_id": 3},
        1,
        "Discarded signal '{a}' of job 7, with signal id 3.",
    ),
    ("pause", {"queue": "mail"}, 1, "Paused queue 'mail'."),
    ("resume", {"schedule": "nightly"}, 1, "Resumed schedule 'nightly'."),
    ("accept", {"schedule": "nightly"}, 1, "Accepted the changed times of schedule 'nightly'."),
    ("delete", {"schedule": "nightly"}, 1, "Deleted schedule 'nightly'."),
    ("forget", {"schedule": "nightly"}, 1, "Forgot schedule 'nightly'."),
    ("run", {"schedule": "nightly"}, 1, "Enqueued an extra run of schedule 'nightly'."),
    ("limit", {"limit": "partner", "concurrency": 0, "rate": 5}, 1, "Set limit 'partner' to concurrency 0, rate 5."),
    ("limit", {"limit": "partner", "concurrency": None, "rate": None}, 1, "Reset limit 'partner'."),
    ("view", {"id": 7}, 1, "Viewed the arguments and result of job 7."),
    # A later version may write these.
    ("archive", {"id": 7, "place": "cold"}, 1, "Applied 'archive' to job 7, with place 'cold'."),
    ("purge", {"since": "Monday", "ids": [1, 2]}, 2, "Purged 2 jobs, selected by since 'Monday', ids [1, 2]."),
]


@pytest.mark.main
@pytest.mark.parametrize(("action", "detail", "count", "sentence"), SENTENCES)
def test_an_entry_reads_as_a_sentence(action: str, detail: dict[str, Any], count: int, sentence: str) -> None:
    # contract: O6
    assert entry_in_words(AuditEntry(1, datetime.now(UTC), action, detail, count, None)) == sentence


def test_each_action_has_a_sample() -> None:  # contract: O6
    assert {action for action, *_ in SENTENCES} >= set(Action)
