"""An application with tenant schemas, and a partner that is down for some of them."""

from collections.abc import Iterable

from rowlock import App, Context, SafeError
from rowlock.testing import TestApp


class PartnerDown(SafeError):
    pass


class Shop:
    """Without a `url`, use it inside `TestApp`, where each schema is a SQLite file."""

    def __init__(self, schemas: Iterable[str], url: str | None = None) -> None:
        database = {"url": url or {"env": "UNSET"}, "schemas": list(schemas)}
        self.app = App(settings={"database": {"default": database}}, max_attempts=1, timeout=30)
        self.down: set[str | None] = set()
        self.charged: list[tuple[str | None, int]] = []

        @self.app.job(name="shop.charge", queue="billing")
        def charge(ctx: Context, order: int) -> None:
            if ctx.schema in self.down:
                raise PartnerDown("the partner doesn't answer")
            self.charged.append((ctx.schema, order))

        self.charge = charge

    def outage(self, t: TestApp, orders: dict[str | None, list[int]]) -> None:
        """Let the jobs of these orders die, by schema."""
        self.down = set(orders)
        for schema, own in orders.items():
            with self.app.in_schema(schema):
                self.charge.enqueue_many(own)
            t.advance("1s")
        t.drain()
        assert t.failures
        self.down = set()
