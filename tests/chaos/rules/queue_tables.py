"""Queue tables. The rules for jobs also judge their delays, locks, effects and repeated runs."""

import math
from itertools import pairwise
from typing import Any

from chaos.history import History, Row, group
from chaos.rules.base import Cases, case, rule


@rule("committed rows", minimum=20)
def queue_tables(h: History) -> Cases:
    """Every row was done or moved to its dead letter"""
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
            failures = [each.end for each in runs if each.outcome == "fail"]
            for due in (h.local(row.run_at) - failures[0] for row in rows if row.run_at and failures):
                yield case(due > 0.9 * h.setup.wait - h.clock_error, f"{where} was due {due:.3f} s after its failure")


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


@rule("rows that waited behind a row that failed", minimum=3, under_fault=1)
def fifo(h: History) -> Cases:
    """No row overtook an earlier row of its group"""
    for name in (name for name, table in h.setup.queue_tables.items() if table.get("fifo")):
        items = (h.items[row.item] for row in sorted(h.tables[name], key=lambda row: row.id))
        groups = group(items, lambda item: item.account).values()
        for first, second in (pair for each in groups for pair in pairwise(each)):
            if first.request is not second.request and first.request.end > second.request.at:
                continue  # the second row may have been committed first
            runs = h.executions_by_item[first.id]
            done = min((each.end for each in runs if each.returned), default=math.inf)
            overtook = any(each.start < done for each in h.executions_by_item[second.id])
            waited = len(runs) > 1 and second.request.end < runs[-1].start
            message = f"row {second.id} of {name} started before row {first.id} was done"
            yield case(not overtook, message, (runs[0].start, done) if waited else None)


RULES = (queue_tables, fifo)
