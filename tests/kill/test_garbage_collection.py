"""A full garbage collection stops a worker, so `rowlock run` keeps its imports out of it."""

from typing import Any

import pytest

from support.kill import only_in_workers

JOBS = """
import gc, weakref

class Cycle:
    def __init__(self) -> None:
        self.itself = self

garbage = weakref.ref(Cycle())

@jobs.job(name="collect", max_attempts=1, timeout=30)
def collect(ctx: Context) -> None:
    gc.collect()
    note("garbage is freed" if garbage() is None else "garbage is frozen", ctx)
    note("imports are frozen" if len(gc.get_objects()) < 50_000 else "imports are walked", ctx)
"""


@pytest.mark.databases("sqlite", reason="K1: the database has no part in it")
def test_a_worker_freezes_its_imports_but_no_garbage(kill_kit: Any, dialect: str) -> None:  # contract: K1
    kit = kill_kit(only_in_workers("import gc; gc.disable()") + JOBS)
    kit.module.collect.enqueue()
    assert kit.run("run", f"{kit.name}:app", "--burst").wait(90) == 0, kit.story()
    assert [each.what for each in kit.effects()] == ["garbage is freed", "imports are frozen"]
