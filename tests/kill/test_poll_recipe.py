"""The views that answer 202 and are polled, under a real worker with faults."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pytest
from starlette.testclient import TestClient

from rowlock.store import schema
from support.recipes import Recipe

pytestmark = pytest.mark.databases("sqlite", reason="the subject is the code of the page, which uses SQLite")


@contextmanager
def client_of(page: Any, framework: str) -> Iterator[Any]:
    with page.site.test_client() if framework == "flask" else TestClient(page.api) as client:
        yield client


def json_of(response: Any) -> Any:
    return response.json() if callable(response.json) else response.json


@pytest.mark.parametrize("fault", ["kill", "deploy"])
@pytest.mark.parametrize("framework", ["flask", "fastapi"])
def test_a_client_gets_only_its_own_result(recipe: Recipe, framework: str, fault: str) -> None:
    page = recipe.load("results.md")
    recipe.plan(fault, "bill(7")
    with client_of(page, framework) as client:
        answers = [client.post(f"/orders/{order}/invoices") for order in (7, 8, 9)]
        assert [each.status_code for each in answers] == [202] * 3
        ann, bob, gone = (json_of(each)["url"] for each in answers)
        assert json_of(client.get(ann)) == {"state": "pending", "invoice": None}
        recipe.app.jobs.cancel(key=gone.rpartition("/")[2])
        guessable = page.bill.using(key="order:10").enqueue(10).id

        assert recipe.finish() == {"succeeded": 3, "cancelled": 1}
        assert json_of(client.get(ann)) == {"state": "succeeded", "invoice": {"number": 1007, "cents": 1200}}
        assert json_of(client.get(bob))["invoice"]["number"] == 1008
        assert json_of(client.get(gone)) == {"state": "cancelled", "invoice": None}
        for guess in "", guessable, "order:10", "None", uuid4():
            assert client.get(f"/invoices/{guess}").status_code in {404, 422}, guess

        with recipe.engine.begin() as connection:
            connection.execute(schema.result.delete())  # as after `keep_result`
        assert client.get(ann).status_code == 404
