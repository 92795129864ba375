"""The guide's two forms of a request count it once, if the worker is killed and the caller asks again (E4, U8, U17)."""

from collections.abc import Callable
from pathlib import Path

import pytest
import sqlalchemy as sa

from support import pages
from support.kill import KillKit
from support.races import in_background

GUIDE = Path(__file__).parents[2] / "docs/guides/write-jobs/workflow-recipes.md"


def recipe_that_holds_before(start: str) -> str:
    """Return the guide's imports, and the block in which a line has this start."""
    first, *others = (block.code for block in pages.blocks(GUIDE.read_text(encoding="utf-8")))
    [recipe] = (code for code in others if start in code)
    imports, _, _ = first.partition("app = ")
    return imports + recipe.replace("@app.job(", "@job(").replace(start, f'hold("halfway", ctx); {start}')


@pytest.mark.parametrize(("function", "halfway"), [("add_to_cart", "total = text("), ("raise_bid", "ctx.publish(")])
def test_a_request_counts_once(
    kill_kit: Callable[..., KillKit], engine: sa.Engine, function: str, halfway: str
) -> None:
    defaults = "from functools import partial\njob = partial(jobs.job, max_attempts=2, timeout=30)\n"
    kit = kill_kit(defaults + recipe_that_holds_before(halfway), beside=True, job={"poll_ms": 20})
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE item (cart integer, price integer)")
    ask = getattr(kit.module, function)
    id = kit.module.auction.enqueue().id if function == "raise_bid" else 7
    worker = kit.start()

    first = in_background(lambda: ask(id, "first", 300))
    kit.wait_for("halfway")
    worker.kill()
    kit.release("halfway")
    kit.start()

    assert ask(id, "first", 300) == first.result(30) == 300
    assert [ask(id, "second", 200), ask(id, "first", 300), ask(id, "third", 1)] == [500, 300, 501]
