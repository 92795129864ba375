"""Queue tables. The rules for jobs also judge their delays, locks, effects and repeated runs."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

from chaos.history import History, Row, group
from chaos.rules.base import Cases, case, rule


@rule("committed rows", minimum=20)
def queue_tables(h: History) -> Cases:
    """Every row was done or moved to its dead letter, in order where that was asked for"""
    dead = group(h.tables["chaos_dead_mail"], lambda row: row.item)
    for item in (each for each in h.committed_items if each.request.kind == "rows"):
        table, runs, where = (
            h.setup.queue_tables[item.name],
            h.executions_by_item[item.id],
            f"row {item.id} of {item.name}",
        )
        rows, returned = h.rows_by_item[item.id], any(each.returned for each in runs)
        span = item.request.at, runs[-1].start if runs else math.inf
        if "dead_letter" in table:
            yield case(
                not rows and (len(dead[item.id]) == 1 or (returned and not dead[item.id])),
                f"{where} is {len(rows)} times in its table and {len(dead[item.id])} times in its dead letter",
                span,
            )
            yield from _attempts(h, item, table, is_dead=bool(dead[item.id]))
        else:
            done = [row.processed_at is not None for row in rows]
            yield case(done == [True] and returned, f"{where}: done {done}, handler returned: {returned}", span)
    for name in (name for name, table in h.setup.queue_tables.items() if table.get("fifo")):
        yield from _order(h, name)


def _attempts(h: History, item: Row, table: dict[str, Any], *, is_dead: bool) -> Cases:
    runs, where = h.executions_by_item[item.id], f"row {item.id} of {item.name}"
    attempts = [each.attempt for each in runs]
    yield case(max(attempts, default=0) <= table["max_attempts"], f"{where} ran the attempts {attempts}")
    if runs and not h.causes.of_anybody(item.request.at, runs[-1].start + 3 * h.setup.lease):
        used_up = attempts == list(range(1, table["max_attempts"] + 1)) and not runs[-1].returned
        yield case(is_dead == used_up, f"{where} ran the attempts {attempts}, and is dead: {is_dead}")
    for first, second in pairwise(runs):
        if first.outcome == "fail" and not h.causes.of(first.worker, first.start, second.start):
            waited = second.start - first.end
            yield case(waited > 0.9 * h.setup.wait - 0.02, f"{where} was retried after only {waited:.3f} s")


def _order(h: History, name: str) -> Cases:
    """Compare the rows of one transaction, which became visible together."""
    rows = [(h.items[row.item], row) for row in sorted(h.tables[name], key=lambda row: row.id)]
    for pairs in group(rows, lambda each: (each[0].request.id, each[0].account)).values():
        for first, second in pairwise(item.id for item, _ in pairs):
            done = min((each.end for each in h.executions_by_item[first] if each.returned), default=math.inf)
            overtook = any(each.start < done for each in h.executions_by_item[second])
            yield case(not overtook, f"row {second} of {name} started before row {first} was done")


RULES = (queue_tables,)
