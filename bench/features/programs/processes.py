"""The program of the row `jobs.in_process`. A handler process imports it."""

import os

from bench.features.harness import TIMEOUT_S, URL, finish
from rowlock import App

app = App(os.environ[URL], max_attempts=3, timeout=TIMEOUT_S)


@app.job(executor="process")
def in_process(n: int) -> None:
    finish()
