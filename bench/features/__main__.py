"""The process of one row. It reads its task from `runs.py` as JSON, and writes the costs to the same folder."""

import gc
import importlib
import json
import os
from pathlib import Path

import rowlock
from bench.features.harness import ROWS, Run
from bench.features.meter import FOLDER, Meter, count_sqlite_statements
from bench.places import Place


def main() -> None:
    folder = Path(os.environ[FOLDER])
    task = json.loads((folder / "task.json").read_text())
    if not Path(rowlock.__file__).is_relative_to(task["source"]):
        raise SystemExit(f"Python imported {rowlock.__file__}, which isn't in {task['source']}.")
    importlib.import_module(f"bench.features.rows.{task['row'].partition('.')[0]}")
    count_sqlite_statements()
    meter = Meter(task["server_url"] and Place(task["kind"], task["server_url"]), task["server_pid"])
    gc.freeze()  # otherwise one block pays for a collection of all imported modules
    row = ROWS[task["row"]]
    with Run(Place(task["kind"], task["url"]), meter, task["size"], row.floor if task["is_floor"] else None) as run:
        row.scenario(run)
    *_warm_up, usual, tenfold = run.costs
    (folder / "costs.json").write_text(json.dumps({"usual": usual, "tenfold": tenfold}))


if __name__ == "__main__":
    main()
