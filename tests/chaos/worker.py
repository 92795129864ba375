"""`rowlock run` for the workload, with a wall clock that the run can set."""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import threading
import time
from pathlib import Path

import time_machine

from rowlock.cli import main


def follow_skew(path: Path) -> None:
    """Keep `time.time` and `datetime.now` off by the number of seconds in this file."""
    epoch = time.time() - time.monotonic()
    skew, clock = 0.0, None
    while True:
        if path.exists() and (wanted := float(path.read_text())) != skew:
            skew = wanted
            clock = clock or time_machine.travel(time.time()).start()
            clock.move_to(epoch + time.monotonic() + skew)
        time.sleep(0.2)


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    os.environ["CHAOS_WORKER"] = str(os.getpid())  # handler processes inherit it
    threading.Thread(target=follow_skew, args=[Path(os.environ["CHAOS_SKEW"])], daemon=True).start()
    sys.argv = ["rowlock", "--debug", "run", "chaos.workload:from_environment()", *sys.argv[1:]]
    main()
