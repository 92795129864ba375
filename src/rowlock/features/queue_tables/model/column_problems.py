"""Find the options of a subscription that its table would defeat, because a column is missing or starts wrong."""

import re
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from sqlalchemy import ClauseElement

from rowlock.features.queue_tables.model.subscription import Subscription, option_ordered_by_id
from rowlock.model.helpers.column_defaults import applied_defaults, constant_integer

_RANDOM_SQL = re.compile(r"\b(gen_random_uuid|uuid_generate_v4|uuid_?v4)\(", re.IGNORECASE)


def column_problems(subscription: Subscription[Any], live_defaults: Mapping[str, str | None]) -> Iterator[str]:
    """Yield each problem with its cure. `live_defaults` has the database's defaults by column name, if known."""
    table = subscription.table
    roles = table._definition.roles

    def defaults(role: str) -> list[Any]:
        return applied_defaults(table.model, roles[role], live_defaults)

    if "attempt" not in roles and (subscription.max_attempts or 1) > 1:
        yield (
            f"max_attempts={subscription.max_attempts} needs a column that counts the attempts. Set attempt= in the "
            "QueueTable, or remove max_attempts."
        )
    other_start = 1 - table.attempt_from
    is_limited = "attempt" in roles and subscription.max_attempts is not None
    if is_limited and other_start in map(constant_integer, defaults("attempt")):
        yield (
            f"column {roles['attempt'].name!r} starts at {other_start}, but attempt_from is {table.attempt_from}, so "
            f"max_attempts would be off by one. Set attempt_from={other_start} in the QueueTable."
        )
    if (option := option_ordered_by_id(subscription, live_defaults)) and any(map(_is_random_uuid, defaults("id"))):
        yield _random_order(option, roles["group" if subscription.fifo else "partition"].name)


def _is_random_uuid(default: object) -> bool:
    if isinstance(default, str | ClauseElement):
        return _RANDOM_SQL.search(str(default)) is not None
    return default is uuid.uuid4  # another function may put the time first, so `startup_warnings` only warns of it


def _random_order(option: str, column: str) -> str:
    return (
        f"{option} runs rows in the order of their ids, which are random UUIDs. Set priority= in the QueueTable to a "
        "column that counts up, and has no constant default. If the rows must only take turns, use "
        f'claim=AdvisoryLock("{{{column}}}") instead of {option}.'
    )
