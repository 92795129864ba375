"""Checks of docs/guides/when-jobs-run/fairness.md."""

from importlib import import_module
from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def tenants_take_turns(_page: Any) -> None:
    shop = import_module("shop")
    with TestApp(shop.app) as t:
        for tenant in ["large"] * 20 + ["small"] * 2:
            shop.request_export(tenant)
        assert printed(t.drain)[:4] == ["large", "small", "large", "small"]
