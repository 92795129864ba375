"""The part of `support.recipes` that runs in a recipe's own processes: it logs effects, and causes the faults."""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

from rowlock import current_context
from support.effects import effects, note
from support.stops import is_asked_to_stop
from support.waiting import wait_until

PLAN = Path("faults.json")
"""The fault for each point. A point is the beginning of an effect."""


def printed(*values: object, **_: object) -> None:
    """Stand in for `print`, which the pages use for a charge, a mail or a parcel."""
    _happened(" ".join(map(str, values)))


def returned(function: str, arguments: list[object], result: Any) -> Any:
    """Log an effect such as `charge(7)`. The function has done its work, and Rowlock doesn't know that yet."""
    plain = [str(each) for each in arguments if isinstance(each, str | int)]
    _happened(f"{function}({', '.join(plain)})")
    return result


def _happened(effect: str) -> None:
    note(effect, current_context())
    for point, fault in json.loads(PLAN.read_text()).items():
        if effect.startswith(point) and (fault == "replay" or not effects(f"fault at {point}")):
            note(f"fault at {point}")
            _cause(fault)


def _cause(fault: str) -> None:
    if fault in {"exception", "replay"}:
        raise ConnectionError("the answer was lost")
    if fault == "kill":
        os.killpg(0, signal.SIGKILL)
    if fault == "deploy":
        os.kill(os.getpgrp(), signal.SIGTERM)
    is_thread = asyncio._get_running_loop() is None
    if is_thread and "celery" not in Path(sys.argv[0]).parts:  # Celery's tasks get no request to stop
        wait_until(lambda: is_asked_to_stop(current_context()), 60)
