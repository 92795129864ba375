"""The client's CPU time for an enqueue. `python bench/enqueue.py URL` needs an empty database."""

from __future__ import annotations

import gc
import json
import sys
import time
from collections import Counter
from contextlib import closing

from rowlock import App

ROUNDS = 25
SINGLE = 20
BULK = 1_000


def measure(url: str) -> dict[str, float]:
    """Return the microseconds for each job, in each way of enqueueing it."""
    with closing(App(url, max_attempts=1, timeout=30)) as app:

        @app.job(name="nothing")
        def nothing(n: int) -> None: ...

        ways = {
            "enqueue": lambda: [nothing.enqueue(n) for n in range(SINGLE)],
            "using": lambda: [nothing.using(priority=n).enqueue(n) for n in range(SINGLE)],
            "enqueue_many": lambda: nothing.enqueue_many(range(BULK)),
            "prepared": lambda: app.enqueue_many([nothing.prepare(n) for n in range(BULK)]),
        }
        app.migrate()
        nothing.enqueue(0)  # connects, and stores the payload's schema
        gc.freeze()  # otherwise one way pays for a collection of all imported modules
        seconds = dict.fromkeys(ways, 0.0)
        jobs: Counter[str] = Counter()
        for _ in range(ROUNDS):
            for name, enqueue in ways.items():
                began = time.process_time()
                jobs[name] += len(enqueue())
                seconds[name] += time.process_time() - began
    return {name: round(1e6 * seconds[name] / jobs[name], 2) for name in ways}


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1])))
