"""What each feature costs for one item, at a usual size and at ten times that: `make bench ARGS=features`.

`rows/` has the scenarios, and `runs.py` starts a process for each, with a new database. In that process, `harness.py`
gives the scenario its tools, and `meter.py` counts. The scenarios use public names where those exist, so that they
also run on another checkout's source. `floor.py` runs some of them with the bare driver.
"""
