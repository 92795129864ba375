"""Declared retention: a daily job whose table doesn't grow, and that isn't sent again after its success.

    python examples/digests.py

enqueues today's digest, sends it, and enqueues it again. The jobs are in digests.db, in the folder you are in.
DATABASE_URL names another database. test_digests.py lets 60 days and ten years pass.

Rowlock's job table declares that finished jobs are kept for 7 days, and every worker sweeps it. The job declares that
a key is a duplicate for 24 hours. Both times count from the enqueue, so the second can't be longer than the first.
"""

import os
from datetime import UTC, date, datetime

from rowlock import App, Enqueued

app = App(os.environ.get("DATABASE_URL", "sqlite:///digests.db"))


@app.job(max_attempts=1, timeout=30, dedupe_for="24h")
def send_digest(day: date) -> None:
    """Send the digest of one day."""
    deliver(f"The digest of {day}")


def deliver(text: str) -> None:
    """Stands for the mail server."""
    print(text, flush=True)


def request_digest(day: date) -> Enqueued:
    """Enqueue the digest of a day. A duplicate returns the first job, also if that has succeeded already."""
    return send_digest.using(key=day.isoformat()).enqueue(day)


def main() -> None:
    today = datetime.now(UTC).date()
    with app.worker_thread():
        first = request_digest(today)
        send_digest.wait_result(first.id, timeout=60)
        second = request_digest(today)
    print(f"The first request is job {first.id}, and the second is job {second.id}.")
    for plan in app.retention.plan():
        if plan.table == "rowlock_job" and plan.window:
            print(f"Finished jobs are kept for {plan.window.days} days.")


if __name__ == "__main__":
    main()
