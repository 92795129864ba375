from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from fastapi.testclient import TestClient
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine
from webshop.api import api
from webshop.database import async_sessions, async_url, sessions
from webshop.tasks import create_invoice, jobs

from rowlock.testing import TestApp

ALEMBIC = str(Path(__file__).with_name("alembic.ini"))


@pytest.fixture
def t():
    with TestApp(jobs) as t:
        sessions.configure(bind=t.engine())
        async_sessions.configure(bind=create_async_engine(async_url(t.url()), poolclass=NullPool))
        command.upgrade(Config(ALEMBIC), "head")
        yield t


@pytest.fixture
def client(t):
    with TestClient(api) as client:
        yield client


def test_a_purchase_gets_an_invoice_and_one_reminder(client, t, capsys):
    assert client.post("/purchases", json={"email": "ann@example.org", "cents": 1250}).json() == {"id": 1}
    assert t.drain() == 2
    assert [client.post("/purchases/1/reminder").json()["created"] for _ in range(2)] == [True, False]
    t.advance("1h")
    t.drain()
    assert capsys.readouterr().out.splitlines() == [
        "To ann@example.org: Please pay 12.50 EUR",
        "To ann@example.org: Reminder: Please pay 12.50 EUR",
    ]


def test_a_refused_purchase_leaves_no_job(client, t):
    assert client.post("/purchases", json={"email": "ann@example.org", "cents": 999_999}).status_code == 402
    t.refute_enqueued(create_invoice)


def test_alembic_leaves_the_job_tables_alone(t):
    command.check(Config(ALEMBIC))
