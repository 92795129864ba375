"""`rowlock run` for the workload, with aimed faults, frequent sweeps and a wall clock that the run can set."""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import time_machine

from chaos.aims import Aims, cut_statements
from chaos.config import Config
from rowlock.cli import main
from rowlock.features.retention import sweeper


def follow(path: Path, aims: Aims) -> None:
    """Read the armed aims, and keep `time.time` and `datetime.now` off by the number of seconds in this file."""
    epoch = time.time() - time.monotonic()
    skew, clock = 0.0, None
    while True:
        if path.exists() and (wanted := float(path.read_text())) != skew:
            skew = wanted
            clock = clock or time_machine.travel(time.time()).start()
            clock.move_to(epoch + time.monotonic() + skew)
        aims.refresh()
        time.sleep(0.2)


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    os.environ["CHAOS_WORKER"] = str(os.getpid())  # handler processes inherit it
    armed = Aims(Path(os.environ["CHAOS_POINTS"]), Path(os.environ["CHAOS_STATEMENTS"]))
    threading.Thread(target=follow, args=[Path(os.environ["CHAOS_SKEW"]), armed], daemon=True).start()
    patch.multiple(sweeper, FIRST_S=1.0, EVERY=timedelta(seconds=3), LONGEST_PAUSE_S=3.0).start()
    sys.argv = ["rowlock", "--debug", "run", "chaos.workload:from_environment()", *sys.argv[1:]]
    with cut_statements(Config.current().url, armed.should_cut):
        main()
