"""How a workflow ends once it has resumed as often as it needs."""

from support.shop import Shop

STEP_ERROR = "rowlock.errors.StepError"


def finish(shop: Shop, id: int) -> str:
    """Run a job through its sleeps and retries, and return its last state."""
    for _ in range(20):
        if (state := shop.run(id)) != "pending":
            return state
    raise AssertionError(f"The job doesn't end: {shop.t.jobs.explain(id)}")


def assert_succeeds(shop: Shop, id: int) -> None:
    assert finish(shop, id) == "succeeded", shop.t.jobs.get(id).error_summary


def assert_stops(shop: Shop, id: int, *words: str) -> None:
    """Run a job until it is dead of a `StepError` whose stored text has these words."""
    assert finish(shop, id) == "dead", shop.calls
    job = shop.t.jobs.get(id)
    assert job.error_class == STEP_ERROR
    assert all(word in job.error_summary for word in words), job.error_summary
