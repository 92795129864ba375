"""Write the column with the role `error`. A row's death sets it, a replay clears it, and nothing else touches it.

The value is part of the statement that moves the row, because the dead-letter table can refuse other values than the
queue table. Only the database knows which, so shorter values are tried until one is accepted.
"""

from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Column
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, StatementError

from rowlock.features.queue_tables.sql.row_errors import is_refusal
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.model.attempts.settlement import Settlement
from rowlock.store.sql_context import SqlContext

type Cause = tuple[str, ...]
"""Why a row has died: the category, the error's class and the safe summary, as far as it has them."""
type Changes = dict[Column[Any], Any]


def cause_of(queue: TableQueue, settlement: Settlement) -> Cause:
    """Return the cause of a death. It is empty if the table can't store it, so that all rows share a statement."""
    parts = settlement.category, settlement.error_class, settlement.summary
    return () if queue.column("error") is None else tuple(str(part) for part in parts if part)


def write_with_cause(
    conn: Connection, db: SqlContext, queue: TableQueue, cause: Cause, write: Callable[[Changes], object]
) -> None:
    """Call `write`, which sends one statement, with the column's new value. An empty `cause` clears the column."""
    if (column := queue.column("error")) is None:
        write({})
        return
    # SQLite needs the savepoint, too. Its triggers can keep a failed statement's rows, or end the transaction.
    conn.exec_driver_sql("SAVEPOINT rowlock_cause")
    for value in _values(column, cause):
        try:
            write({column: value})
            break
        except (StatementError, UnicodeError) as error:  # the column's type or the driver can refuse it, too
            if isinstance(error, DBAPIError) and not is_refusal(db, error):
                raise
            conn.exec_driver_sql("ROLLBACK TO SAVEPOINT rowlock_cause")
    else:
        write({})
    conn.exec_driver_sql("RELEASE SAVEPOINT rowlock_cause")


def _values(column: Column[Any], cause: Cause) -> list[str | None]:
    """Return the values to try. The last ones are empty, because an older error would be wrong."""
    length = getattr(column.type, "length", None)
    texts = [": ".join(cause[:parts])[:length] for parts in range(len(cause), 0, -1)]
    values = dict.fromkeys([*texts, None, ""] if column.nullable else [*texts, ""])
    if isinstance(column.type, sa.Enum):  # SQLite would store any text, and the application couldn't read the row
        return [each for each in values if each is None or each in column.type.enums]
    return list(values)
