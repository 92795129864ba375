"""The retention methods of `App`: `lifecycle`, `retention_floor` and `retention_guard`."""

import inspect
from collections.abc import Callable, Sequence
from typing import Any

from rowlock.errors import DeclarationError
from rowlock.features.retention.lifecycle import Lifecycle, dedupe_floor
from rowlock.features.retention.registry import Lifecycles
from rowlock.model.helpers.durations import Duration
from rowlock.model.helpers.validation import short_repr
from rowlock.model.jobs.job import Job


class RetentionDeclarations:
    """The methods of an application that declare retention."""

    _lifecycles: Lifecycles

    def _retain_for_dedupe(self, job: Job[Any, Any]) -> None:
        """Keep finished jobs at least for this job's `dedupe_for`. Raises DeclarationError if they expire sooner."""
        if job.dedupe_for:
            self._lifecycles.add_floor("rowlock_job", dedupe_floor(job.name, job.dedupe_for))

    def lifecycle(self, table: Any, lifecycle: Lifecycle, *, database: str = "default") -> None:
        """Declare how long the rows of a table are kept.

        A Django model's rows are deleted as by `QuerySet.delete()`, with `on_delete` and signals. Other rows are
        deleted with a plain DELETE, so only the database's cascades run, not SQLAlchemy's.

        A row stays while another row refers to it. A cascade runs only if the table has no archive, and if the cascade
        can't reach a table with a lifecycle, a floor or a subscription.

        Examples:
            ```python
            sent_mail = Retention("7d", only_when={"status": "sent"})
            app.lifecycle(Mail, Lifecycle("transient", retention=sent_mail))
            ```

        Args:
            table: A SQLAlchemy Table, a mapped class or a Django model, with a primary key.
            lifecycle: The class of its rows, and when they are deleted.
            database: The name of the table's database.

        Raises:
            DeclarationError: The table is declared already, lacks a column, or would keep its rows for less time than a
                `retention_floor` asks for. Or an archive's `keep` contradicts another rule for that archive.
        """
        self._lifecycles.declare(table, lifecycle, database)

    def retention_floor(self, table: Any, at_least: Duration, *, who: str, why: str, remedy: str) -> None:
        """Require a minimum retention for a table, because some code depends on its rows.

        Args:
            table: A SQLAlchemy Table, a mapped class, a Django model, or "rowlock_job".
            at_least: The minimum, up to 100 years: seconds, a timedelta or a string such as "7d".
            who: The code that needs the rows. Shown if a shorter retention is refused. 1..1,000 bytes.
            why: Why it needs them, 1..1,000 bytes.
            remedy: What to do instead, 1..1,000 bytes.

        Raises:
            DeclarationError: An argument is invalid, or a shorter retention is already declared.
        """
        self._lifecycles.declare_floor(table, at_least, who=who, why=why, remedy=remedy)

    def retention_guard[G: Callable[[Sequence[Any]], object]](self, table: Any) -> Callable[[G], G]:
        """Call a function before rows of a declared table are deleted: `@app.retention_guard(Message)`.

        It gets at most 500 SQLAlchemy rows that no other row keeps, and returns those that may be deleted. It runs on
        a thread of Rowlock's, for up to 10 minutes, and may first clean up outside of the database. It can be called
        twice for the same row. Under Flask or Django it can use their ORM, but must commit what it writes.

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
                raise DeclarationError(
                    f"app.retention_guard: {short_repr(guard)} is not a sync function. Pass a plain `def`."
                )
            self._lifecycles.add_guard(table, guard)
            return guard

        return declare
