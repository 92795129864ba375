"""The module that a library's worker command imports. `scenarios.py` passes the details in the environment."""

import json
import os

from bench.everyday.libraries import PROGRAMS, functions

config = json.loads(os.environ["BENCH_WORKER"])
jobs = functions(config["declared"], config["work_ms"], os.open(config["events"], os.O_WRONLY | os.O_APPEND))
app = PROGRAMS[config["library"]](config["url"], config["slots"], jobs).app
