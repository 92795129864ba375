"""How a program declares how long rows stay: `app.lifecycle` and its companions."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from rowlock.errors import DeclarationError
from rowlock.features.retention.lifecycle import Lifecycle, dedupe_floor
from rowlock.features.retention.registry import Lifecycles
from rowlock.model.durations import Duration
from rowlock.model.job import Job
from rowlock.model.validation import shown


class Retaining:
    """The methods of an application that declare retention."""

    _lifecycles: Lifecycles

    def _retain_for_dedupe(self, job: Job[Any, Any]) -> None:
        """Keep finished jobs at least for this job's `dedupe_for`. Raises DeclarationError if they expire sooner."""
        if job.dedupe_for:
            self._lifecycles.add_floor("rowlock_job", dedupe_floor(job.name, job.dedupe_for))

    def lifecycle(self, table: Any, lifecycle: Lifecycle, *, database: str = "default") -> None:
        """Declare how long the rows of a table are kept.

        Rows are deleted with a plain DELETE, so the ORM's cascades don't run, only the database's.

        Args:
            table: A SQLAlchemy Table or a mapped class, with a primary key.
            lifecycle: The class of its rows, and when they are deleted.
            database: The name of the table's database.

        Raises:
            DeclarationError: The table is declared already, lacks a column, or would keep its rows for less time than a
                `retention_floor` asks for.
        """
        self._lifecycles.declare(table, lifecycle, database)

    def retention_floor(self, table: Any, at_least: Duration, *, who: str, why: str, remedy: str) -> None:
        """Ask for the rows of a table to be kept `at_least` this long, because some code reads them.

        `table` is what `lifecycle` takes, or "rowlock_job". If a shorter time is refused, the message says `who` needs
        the rows, `why`, and the `remedy`. Raises DeclarationError if a shorter time is declared already.
        """
        self._lifecycles.floor(table, at_least, who=who, why=why, remedy=remedy)

    def retention_guard(self, table: Any) -> Callable[[G], G]:
        """Call a function before rows of a declared table are deleted: `@app.retention_guard(Message)`.

        It gets a list of at most 500 SQLAlchemy rows and returns those that may be deleted. It runs on a thread of
        Rowlock's and may first clean up outside of the database. It can be called twice for the same row.

        With several guards, each gets the rows that the one before has returned. If a guard raises, or returns anything
        else, the whole batch stays.

        Args:
            table: A table that was given to `lifecycle`.

        Returns:
            A decorator that registers the function and returns it.

        Raises:
            DeclarationError: The table or the function is invalid.
        """

        def declare(guard: G) -> G:
            if not callable(guard) or inspect.iscoroutinefunction(guard):
                raise DeclarationError(f"app.retention_guard: {shown(guard)} is not a sync function; give one")
            self._lifecycles.guard(table, guard)
            return guard

        return declare


G = TypeVar("G", bound=Callable[[Sequence[Any]], object])
