"""Manage Django's connections around each attempt, as Django does around each request."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress

import django.db
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections


@contextmanager
def sync_connections() -> Generator[None]:
    """Close this thread's broken and expired connections before and after the block."""
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()


@asynccontextmanager
async def async_connections() -> AsyncGenerator[None]:
    """Give the block its own thread for the ORM. Otherwise all async tasks would wait for the same one."""
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(connections.close_all)()


def _close_old_connections() -> None:
    for wrapper in connections.all(initialized_only=True):
        if not wrapper.in_atomic_block:  # a transactional task's connection is handled outside of its transaction
            wrapper.queries_log.clear()
            with suppress(django.db.Error):
                wrapper.close_if_unusable_or_obsolete()
