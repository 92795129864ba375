"""The memory of this process, for `--max-memory`."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def memory_mb() -> float:
    """Return the resident set size in MB. Without /proc, as on macOS, return its peak."""
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    except (FileNotFoundError, PermissionError):
        import resource

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak / (2**20 if sys.platform == "darwin" else 2**10)
    except OSError:  # no file descriptor is free at the moment
        return 0.0
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20
