"""Reading where a handler is, while it goes on running on its own thread. contract: R3"""

from __future__ import annotations

import gc
import subprocess
import sys
import threading

import pytest

from rowlock.worker.attempts.stacks import stack_of

READS_A_BUSY_THREAD = """
import gc, threading, time
from rowlock.worker.attempts.stacks import stack_of

class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):  # lets other threads run, as closing a socket does
        time.sleep(0)

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0)

def handler():
    while True:
        descend(500)
        descend(3)

thread = threading.Thread(target=handler, daemon=True)
thread.start()
for _ in range(300):
    gc.collect(0)
    Garbage()
    gc.set_threshold(20)
    stack_of(thread)
    gc.set_threshold(700)
"""


def test_a_garbage_collection_during_the_read_does_not_crash_the_process() -> None:
    # Only Python 3.11 collects in the middle of an allocation, so only it can fail.
    assert subprocess.run([sys.executable, "-c", READS_A_BUSY_THREAD], timeout=120).returncode == 0


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_stays_as_the_application_has_set_it(is_enabled: bool) -> None:
    if not is_enabled:
        gc.disable()
    try:
        stack_of(threading.current_thread())
        assert gc.isenabled() is is_enabled
    finally:
        gc.enable()
