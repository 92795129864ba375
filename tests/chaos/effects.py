"""The effects log: a file of JSON lines for each process, outside of the database under test."""

import json
import os
import time
from pathlib import Path
from typing import Any


class EffectsLog:
    """This process's part of the log. A line survives SIGKILL as soon as `write` returns."""

    def __init__(self, folder: Path) -> None:
        path = folder / "effects" / f"{os.getpid()}-{time.monotonic_ns()}.jsonl"
        path.parent.mkdir(exist_ok=True)
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, event: str, **fields: Any) -> None:
        """Append an event. `at` is the monotonic clock, which all processes share and no fault skews."""
        os.write(self._file, json.dumps({"event": event, "at": time.monotonic(), **fields}).encode() + b"\n")
