"""Report the groups of a FIFO that wait for their first row."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.queue_tables.sql.counts import held_groups
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.helpers.durations import humanize
from rowlock.model.helpers.validation import pluralize, short_repr
from rowlock.store.sql_context import SqlContext, database_now


def fifo_problems(
    subscription: Subscription[Any], conn: Connection, db: SqlContext, max_wait: timedelta
) -> Iterator[Problem]:
    """Yield one problem if due rows wait behind delayed ones. It omits the groups, which can be personal data."""
    if not (groups := held_groups(subscription, conn, db)):
        return
    longest_held = groups[0]
    due_count = sum(each.due for each in groups)
    now = database_now(conn, db)
    yield Problem(
        ProblemKind.HELD_GROUP,
        f"{pluralize(due_count, 'due row')} of {subscription.name!r} {'is' if due_count == 1 else 'are'} held up in "
        f"{pluralize(len(groups), 'FIFO group')}. Row {short_repr(longest_held.id)} must run first, but isn't due for "
        f"{humanize(longest_held.until - now)}",
        "If that row has failed, find the error in the workers' logs and fix it. To unblock its group, set the row's "
        "run_at to now, or delete the row.",
        needs_attention=any(each.until - (each.oldest or now) > max_wait for each in groups),
        count=due_count,
        queue=subscription.name,
        table=subscription.table.name,
    )
