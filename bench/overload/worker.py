"""The module that a library's worker command imports."""

import os

from bench.overload.libraries import LIBRARIES

app = LIBRARIES[os.environ["BENCH_LIBRARY"]].program(os.environ["BENCH_URL"]).app
