"""Pass wrong values to every public method, whatever its annotations say. A new method is called, too (O11)."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from rowlock import Batch
from rowlock.errors import ArgumentError, NotFound
from support.databases import Database
from support.public_calls import Parameter, PublicCalls
from support.shop import Shop, only_logic, open_shop
from support.statements import all_statements

shop = pytest.fixture(open_shop)
UNCHECKED_FLAGS = {"return_exceptions", "schedules"}
"""Flags of a handler's and of a test's own code, which get no value from outside."""
ID_NAMES = {"id", "ids", "after", "batch", "parent"}


@pytest.fixture
def calls(shop: Shop) -> Iterator[PublicCalls]:
    with asyncio.Runner() as runner:
        yield PublicCalls(shop, runner)


def canaries(parameter: Parameter, batch: Batch) -> list[object]:
    """Return a text to look for in statements, alone and in the container that the parameter takes."""
    text = f"{batch.id}'canary"  # MariaDB and MySQL compare this as the number, so they find the batch
    if "Batch" in parameter.annotation:
        return [text, Batch(text)]  # type: ignore[arg-type]
    if "Mapping" in parameter.annotation:
        return [text, {text: text}]
    return [text, [text]]


@pytest.mark.rest
@pytest.mark.sql
def test_no_argument_becomes_a_part_of_a_statement(calls: PublicCalls, shop: Shop, database: Database) -> None:
    # contract: O11
    injectable = []
    with all_statements(database) as sent:  # with a listener, the fast path also goes through SQLAlchemy
        for parameter in calls.parameters():
            sent.clear()
            for value in canaries(parameter, calls.batch):
                with suppress(Exception):  # any error is fine, as long as the text isn't sent
                    parameter.call(value)
            if any("canary" in statement for statement in sent):
                injectable.append(str(parameter))
        assert injectable == []

        # Rows now hold the canary wherever text is allowed. It must not get from there into a statement, either.
        shop.t.advance(days=400)
        shop.t.drain()
        shop.t.app.status()
        shop.t.sweep()
    assert sent, "the listener sees the statements"
    assert [statement for statement in sent if "canary" in statement] == []


@only_logic
def test_a_flag_is_true_or_false(calls: PublicCalls, database: Database) -> None:
    # contract: O11
    accepted = []
    for flag in calls.parameters(lambda annotation: "bool" in annotation.split(" | ")):
        if flag.name in UNCHECKED_FLAGS:
            continue
        with all_statements(database) as sent:
            for value in ("false", "yes", "", 0, 1, None):
                if value is None and flag.name in ("waiting", "failing"):  # a list ignores a filter that is None
                    continue
                with suppress(ArgumentError):
                    flag.call(value)
                    accepted.append(f"{flag} = {value!r}")
        if sent:
            accepted.append(f"{flag} reached the database")
    assert accepted == []


@pytest.mark.rest
def test_an_id_that_no_column_holds_is_refused(calls: PublicCalls) -> None:
    # contract: O11
    wrong = []
    ids = [each for each in calls.parameters(lambda annotation: "int" in annotation) if each.name in ID_NAMES]
    assert {"Batches.aget(id)", "StoredJobs.attempts(id)", "Job.signal(id)"} <= set(map(str, ids))
    for parameter in ids:
        for value in (2**63, -(2**64), 10**5000, str(2**63), "9" * 5000):
            try:
                parameter.call([value] if parameter.name == "ids" else value)
            except NotFound, ArgumentError:
                continue
            except Exception as error:
                wrong.append(f"{parameter} raised {type(error).__name__}")
            else:
                wrong.append(f"{parameter} accepted it")
    assert wrong == []


@only_logic
def test_an_id_without_filters_is_refused_too(shop: Shop) -> None:
    # contract: O11
    jobs = shop.t.app.jobs
    changes = jobs.cancel, jobs.replay, jobs.purge, jobs.rerun, jobs.run_now, partial(jobs.update, priority=1)
    for method in (jobs.get, partial(jobs.prioritize, to=1), *changes):
        for id in (2**63, 10**5000):
            with pytest.raises(NotFound, match=r"No job has the id .* Ids go from 1 to 9223372036854775807"):
                method(id)
    with pytest.raises(NotFound, match="No batch has the id 9223372036854775808"):
        shop.t.app.batches.get(2**63)


@only_logic
def test_a_key_with_too_many_digits_is_refused(shop: Shop) -> None:
    # contract: O11
    with pytest.raises(ArgumentError, match="1024 bytes"):
        shop.day.using(key=10**5000)
    with pytest.raises(ArgumentError, match="key"):
        shop.t.app.jobs.cancel(key=10**5000)
