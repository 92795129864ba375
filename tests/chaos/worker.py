"""`rowlock run` for the workload, with aimed faults, frequent sweeps, early bookmarks and a settable wall clock."""

import faulthandler
import os
import signal
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import time_machine

from chaos.aims import Aims, cut_statements
from chaos.config import Config
from chaos.effects import EffectsLog
from rowlock.cli import main
from rowlock.features.retention import sweeper
from rowlock.store.dialects.postgresql.dialect import PostgreSQL
from rowlock.store.jobs import bookmarks
from rowlock.store.types.claims import ClaimResult, ClaimScope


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


def log_claims_from_bookmarks(log: EffectsLog) -> None:
    claim = PostgreSQL.claim

    def claim_and_log(self: PostgreSQL, conn: Any, db: Any, scope: ClaimScope, *rest: Any) -> ClaimResult:
        result = claim(self, conn, db, scope, *rest)
        priorities = {each.priority for each in scope.bookmarks}
        if jobs := sum(record.priority in priorities for record in result.claimed):
            log.write("bookmarked", jobs=jobs)
        return result

    patch.object(PostgreSQL, "claim", claim_and_log).start()


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    os.environ["CHAOS_WORKER"] = str(os.getpid())  # handler processes inherit it
    armed = Aims(Path(os.environ["CHAOS_POINTS"]), Path(os.environ["CHAOS_STATEMENTS"]))
    threading.Thread(target=follow, args=[Path(os.environ["CHAOS_SKEW"]), armed], daemon=True).start()
    patch.multiple(sweeper, FIRST_PAUSE_S=1.0, SWEEP_INTERVAL=timedelta(seconds=3), LONGEST_PAUSE_S=3.0).start()
    patch.object(bookmarks, "MIN_DEAD_ENTRIES", 100).start()  # a short run has few jobs between two crashes
    log_claims_from_bookmarks(EffectsLog(Path(Config.current().folder)))
    sys.argv = ["rowlock", "--debug", "run", "chaos.workload:from_environment()", *sys.argv[1:]]
    with cut_statements(Config.current().url, armed.should_cut):
        main()
