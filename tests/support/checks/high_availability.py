"""Checks of docs/guides/production/high-availability.md."""

import importlib
from typing import Any


def two_customers_order(_page: Any) -> None:
    shop = importlib.import_module("shop")
    for order, (customer, (engine, app)) in enumerate(shop.SERVERS.items(), 7):
        app.migrate()
        with engine.begin() as conn:
            for table in ("purchase", "invoice"):
                conn.exec_driver_sql(f"CREATE TABLE {table} (id int)")
        shop.place_order(customer, order)
        assert len(app.jobs.list().items) == 1
