"""A subscription with dead rows, in each place where a queue table can keep them."""

from typing import Any

import sqlalchemy as sa

from rowlock import Context
from support.live import Live
from support.queue_tables import Queue

PLACES = ("table", "status", "group")


class Mail(Queue):
    """A subscription whose dead rows are in one of the `PLACES`. Its handler fails for the bodies in `broken`."""

    def __init__(self, live: Live, form: str, place: str, *roles: str, fifo: bool = False, **options: Any) -> None:
        place_roles = {"table": (), "status": ("status",), "group": ("group",)}[place]
        super().__init__(live, form, "attempt", "run_at", *place_roles, *roles, **options)
        self.queues = live.app.queues
        self.dead_table = self.letters() if place == "table" else self.table
        self.name = "mail/new" if place == "group" else "mail"
        self.waiting: dict[str, Any] = {"status": "waiting", "kind": "new"}
        self._dead: dict[str, Any] = self.waiting | {"status": {"status": "dead"}, "group": {"kind": "failed"}}.get(
            place, {}
        )
        self.broken: set[str] = set()
        self.errors: dict[str, Exception] = {}
        """What the handler raises for a broken body, instead of `ConnectionError`."""
        self.runs: list[tuple[str, int]] = []
        dead_letter = {"table": {"dead_letter": self.dead_table}, "group": {"group": "new", "dead_letter": "failed"}}

        @self.subscribe(max_attempts=2, fifo=fifo, **dead_letter.get(place, {}))
        async def send(body: str, ctx: Context) -> None:
            self.runs.append((body, ctx.attempt))
            if body in self.broken:
                raise self.errors.get(body, ConnectionError)

    def add_dead(self, *bodies: str, **columns: Any) -> list[Any]:
        return self.add(*bodies, table=self.dead_table, **self._dead | columns)

    def dead(self) -> list[str | None]:
        """Return the payloads in the list, after checking that the count agrees."""
        rows = self.queues.dead_rows(self.name, limit=1_000, payloads=True).items
        assert [each.dead for each in self.queues.list() if each.table and each.name == self.name] == [len(rows)]
        return [row.payload for row in rows]

    def child(self, name: str, action: str | None, *ids: int) -> sa.Table:
        """Create a table with a row that refers to each of these dead rows."""
        key = sa.ForeignKey(self.dead_table.c.id, ondelete=action)
        columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("mail_id", sa.Integer, key)
        table = self.make(sa.Table(name, self.metadata, *columns, sa.Column("created_at", sa.DateTime)))
        for each in ids:
            self.add(None, table=table, mail_id=each)
        return table


def audited(live: Live) -> list[tuple[Any, ...]]:
    return [(each.action, each.count, each.by, each.detail) for each in reversed(live.app.audit.list().items)]


def without_a_key(live: Live, *roles: str, **options: Any) -> tuple[Queue, sa.Table]:
    """Return a subscription's table, and its dead-letter table, which can have an id several times."""
    mail = Queue(live, "lease", "attempt", *roles, **options)
    columns = [sa.Column(each.name, each.type) for each in mail.table.c]
    letters = mail.make(sa.Table("failed_mail", mail.metadata, *columns, sa.Column("note", sa.Text)))

    @mail.subscribe(max_attempts=1, dead_letter=letters)
    def send() -> None: ...

    return mail, letters
