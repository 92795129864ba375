"""Read the frames of another thread without crashing the process."""

from __future__ import annotations

import gc
import sys
from collections.abc import Generator
from contextlib import contextmanager


@contextmanager
def reading_frames() -> Generator[None]:
    """Let the block read frames that another thread is running. Keep it short, because it may pause the collector.

    Python creates a frame's object when it is first read. In 3.11, that can start a garbage collection, whose
    finalizers let the other thread return from the frame. The read then crashes, or deadlocks (CPython's issue 106883).
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
