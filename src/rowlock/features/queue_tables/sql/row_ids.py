"""Read the ids that an operator gives. Commands and forms have only text, and a table's ids can have any type."""

from collections.abc import Sequence
from typing import Any

import msgspec
import sqlalchemy as sa
from sqlalchemy.engine import Connection

from rowlock.errors import ArgumentError
from rowlock.features.queue_tables.sql.candidates import read_ids
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.model.helpers.validation import MAX_ID, check_text, short_repr

MAX_ID_BYTES = 4_096


def checked_ids(conn: Connection, queue: TableQueue, given: Sequence[object]) -> list[Any]:
    """Return ids as values of the table's id column. Raises `ArgumentError`.

    A custom column type doesn't say which class its values have, so a stored id shows it. An empty table has no ids.
    """
    samples = read_ids(conn, queue, sa.select(queue.id).where(queue.id.is_not(None)).order_by(queue.id).limit(1))
    return [_converted(each, samples[0], queue) for each in given] if samples else []


def _converted(given: object, sample: object, queue: TableQueue) -> Any:
    kind = type(sample)
    if isinstance(given, str):
        check_text(given, what="A row's id", high=MAX_ID_BYTES, error_class=ArgumentError)
    try:
        id_ = msgspec.convert(given, kind, strict=False, dec_hook=lambda custom, text: custom(text))
    except msgspec.ValidationError:
        id_ = None
    if id_ is None or (isinstance(id_, int) and abs(id_) > MAX_ID):
        raise ArgumentError(
            f"{short_repr(given)} can't be an id of table {queue.description.name!r}. Pass a value of type "
            f"{kind.__name__}, as in the list of its dead rows."
        )
    return id_
