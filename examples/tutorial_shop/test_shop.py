# test_shop.py
import pytest
import shop
from sqlalchemy.orm import Session


@pytest.fixture
def rowlock_app():
    return shop.app


@pytest.fixture
def session(rowlock_test):
    shop.Base.metadata.create_all(rowlock_test.engine())
    with Session(rowlock_test.engine()) as session:
        yield session


def test_an_order_gets_an_invoice(rowlock_test, session, capsys):
    with session.begin():
        shop.place_order(session, "teapot")
    rowlock_test.drain()
    assert "invoice for order 1" in capsys.readouterr().out


def test_a_failed_order_gets_none(rowlock_test, session):
    with pytest.raises(ValueError, match="sold out"), session.begin():
        shop.place_order(session, "unicorn")
    rowlock_test.refute_enqueued(shop.send_invoice)
