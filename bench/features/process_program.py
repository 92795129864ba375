"""The program of the row `jobs.in_process`. A handler process imports it."""

import os

from bench.features.harness import finish
from rowlock import App

app = App(os.environ["BENCH_URL"], max_attempts=3, timeout=120)


@app.job(executor="process")
def in_process(n: int) -> None:
    finish()
