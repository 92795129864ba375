"""Tests that mock Celery's tasks stay as they are. Rowlock's test kit also runs them, without a worker."""

from unittest import mock

import pytest
from celery_shop import app, celery, price, write_invoice
from sqlalchemy.orm import Session

from rowlock.testing import TestApp

celery.backend_cls = "cache+memory://"


@pytest.fixture
def t():
    with TestApp(app) as case:
        yield case


def test_a_task_is_still_a_function_and_a_mock():
    assert price("tea", 2) == 900
    with mock.patch.object(price, "delay") as delay:
        price.delay("tea", 2)
    delay.assert_called_once_with("tea", 2)


def test_the_test_kit_runs_a_task(t):
    result = write_invoice.delay([900, 1200], "Ann")
    t.drain()
    assert result.result == "Ann owes 21.00"


def test_a_rolled_back_task_never_runs(t):
    with Session(t.engine()) as session, app.bind(session):
        result = price.delay("tea", 2)
        session.rollback()
    t.drain()
    assert result.state == "PENDING"
