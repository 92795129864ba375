"""Passes Celery's monitoring events on to a broker, for Flower and exporters."""

import os
import threading
from collections.abc import Mapping
from time import monotonic
from typing import Any

from celery.events import get_exchange
from kombu.connection import Connection
from kombu.exceptions import OperationalError

from rowlock.adapters import log

TIMEOUT_S = 1
PAUSE_S = 10.0
"""For how long events are dropped after a failure. Otherwise each task would wait for a broker that is down."""


class EventBroker(threading.local):
    """The broker for events, with a connection for each thread. Its failures never reach a task or its sender."""

    def __init__(self, celery: Any, url: str) -> None:
        self._celery = celery
        self._url = url
        self._producers: dict[int, Any] = {}
        """By process id. A fork must neither use nor close its parent's connection."""
        self._failed_at = float("-inf")

    def publish(self, message: Mapping[str, Any], routing_key: str) -> None:
        """Send an event that is in kombu's format, or drop it."""
        if monotonic() < self._failed_at + PAUSE_S:
            return
        try:
            producer = self._producers.get(os.getpid()) or self._producers.setdefault(os.getpid(), self._connect())
            producer.publish(
                message["body"],
                routing_key,
                content_type=message["content-type"],
                content_encoding=message["content-encoding"],
                headers=message["headers"],
                delivery_mode="transient",
            )
        except Exception as error:  # noqa: BLE001 - each kind of broker has errors of its own
            self._failed_at = monotonic()
            self._producers.pop(os.getpid(), None)
            # The error for a malformed URL can quote its password.
            reason = repr(error) if isinstance(error, OperationalError | OSError) else type(error).__name__
            log.warning(
                "Celery's events will be dropped for %g s, because their broker failed (%s). Check that it is "
                "running, and the URL in event_broker.",
                PAUSE_S,
                reason,
            )

    def _connect(self) -> Any:
        conf = self._celery.conf
        timeouts = dict.fromkeys(("socket_timeout", "socket_connect_timeout", "write_timeout"), TIMEOUT_S)
        options = {**timeouts, **conf.broker_transport_options, "max_retries": 0}
        connection = Connection(
            self._url, ssl=conf.broker_use_ssl, connect_timeout=TIMEOUT_S, transport_options=options
        )
        return connection.Producer(connection.default_channel, get_exchange(connection, conf.event_exchange))
