"""What the parts of one worker share: the event loop, threads, hooks, metrics and health, and the flag to stop."""

from __future__ import annotations

import asyncio
import os
import random
import threading
from collections.abc import Callable
from typing import Any

from rowlock.worker.crash_isolation import CrashIsolation
from rowlock.worker.monitoring.events import Events
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.metrics import Tally
from rowlock.worker.monitoring.shortage import Shortage
from rowlock.worker.threads import Threads


class WorkerResources:
    """Shared by the parts of one worker. Created on the worker's event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, threads: Threads, events: Events, health: Health, *,
        jitter: Callable[[], float] = random.random, tally: Tally | None = None,
        on_stuck: Callable[[str], None] = lambda _: None,
        state: Any = None,
    ) -> None:  # fmt: skip
        self.loop = loop
        self.pid = os.getpid()
        self.thread = threading.get_ident()
        self.threads = threads
        self.events = events
        self.health = health
        self.shortage = Shortage(health)
        threads.on_shortage = self.shortage.report
        self.max_memory_mb: int | None = None
        """The size at which a handler process is replaced."""
        self.tally = tally or Tally()
        self.jitter = jitter
        self.on_stuck = on_stuck
        """Called with the reason why the worker can't go on."""
        self.isolation = CrashIsolation()
        self.state = state
        """What the application's lifespan has yielded, for all handlers."""
        self.draining = False
        """True from the beginning of a shutdown. From then on, no record is claimed or started."""
        hooks = events.hooks
        self.middleware = tuple(hooks.middleware)
        self.failure = tuple(hooks.on_failure)
        # Asked once, so that an event without listeners costs nothing for each record.
        self.emits_claimed = events.wanted("claimed")
        self.emits_settled = events.wanted("settled")
