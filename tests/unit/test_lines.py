"""The order in which a worker's queries get its connections."""

from __future__ import annotations

import asyncio

from rowlock.store.connections.lines import Line, Turns


async def ask(turns: Turns, *lines: Line) -> list[asyncio.Task[None]]:
    tasks = [asyncio.create_task(turns.acquire(line)) for line in lines]
    await asyncio.sleep(0)
    return tasks


async def test_each_line_leaves_a_connection_to_those_before_it() -> None:  # contract: C8
    turns = Turns(4)
    for line in (Line.BLOCKED, Line.UPKEEP, Line.CLAIM, Line.URGENT):
        first, second = await ask(turns, line, line)
        assert first.done()
        assert second.cancel()


async def test_settlements_go_first_and_the_rest_by_arrival() -> None:  # contract: C8
    turns = Turns(4)
    await ask(turns, *[Line.CLAIM] * 3)
    upkeep, claim, settle = await ask(turns, Line.UPKEEP, Line.CLAIM, Line.SETTLE)
    for expected in (settle, upkeep, claim):
        assert not expected.done()
        turns.release(Line.CLAIM)
        await asyncio.sleep(0)
        assert expected.done()


async def test_a_cancelled_query_passes_its_turn_on() -> None:  # contract: C8
    turns = Turns(1)
    _, cancelled, last = await ask(turns, *[Line.CLAIM] * 3)
    turns.release(Line.CLAIM)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert last.done()
