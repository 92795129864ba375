"""Manage Django's connections around each attempt, as Django does around each request."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress

import django.db
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections

from rowlock.errors import TransactionMisuse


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
    """Give the block its own thread for ORM calls. By default, all async tasks would share a single thread."""
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(connections.close_all)()


@contextmanager
def atomic_guard() -> Generator[None]:
    """Roll back each `atomic()` that the block leaves open, and raise `TransactionMisuse` unless the block raises.

    Otherwise later tasks on this thread would succeed inside a transaction that never commits.
    """
    depths = {wrapper.alias: len(wrapper.atomic_blocks) for wrapper in connections.all(initialized_only=True)}
    error = None
    try:
        yield
    finally:
        for wrapper in connections.all(initialized_only=True):
            for block in reversed(wrapper.atomic_blocks[depths.get(wrapper.alias, 0) :]):
                error = TransactionMisuse(
                    f"an atomic() block on DATABASES[{wrapper.alias!r}] was left open, so its writes are rolled back; "
                    f"exit it before you return, and close any generator that yields inside it"
                )
                with suppress(django.db.Error):  # Django closes a connection that it can't roll back
                    block.__exit__(type(error), error, None)
    if error is not None:
        raise error


def _close_old_connections() -> None:
    for wrapper in connections.all(initialized_only=True):
        if not wrapper.in_atomic_block:  # a transactional task's connection is checked before and after atomic()
            wrapper.queries_log.clear()
            with suppress(django.db.Error):
                wrapper.close_if_unusable_or_obsolete()
