"""A program with workflows and a queue table, whose operator has something to do on most pages."""

import sqlalchemy as sa

from rowlock import App, Context, Lease, QueueTable, SafeError, Signal

ADDRESS = Signal[str]("address")
LONG_LETTER = "Dear customer, " + "thank you. " * 30 + "Yours, Jörg"

letters = sa.Table(
    "letter",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("body", sa.Text),
    sa.Column("status", sa.String(20), default="waiting"),
    sa.Column("attempt", sa.Integer, default=1),
    sa.Column("until", sa.DateTime(timezone=True)),
    sa.Column("error", sa.String(200)),
)


class PostOffice:
    """An order waits for two parcels, which each wait for a label, which waits for its address. All letters die."""

    def __init__(self, app: App) -> None:
        self.app = app

        @app.job(name="label", max_attempts=1, timeout=300)
        def label(ctx: Context) -> None:
            raise SafeError(f"no such street: {ctx.wait_signal('ask', ADDRESS, timeout='1d')}")

        @app.job(name="parcel", max_attempts=1, timeout=300)
        def parcel(ctx: Context) -> None:
            ctx.child("label", label.prepare())

        @app.job(name="order", max_attempts=1, timeout=300)
        def order(ctx: Context, customer: str, number: int) -> None:
            ctx.children("parcels", [parcel.prepare(), parcel.prepare()])

        roles = {"payload": "body", "status": "status", "attempt": "attempt", "lease": "until", "error": "error"}

        @app.subscribe(QueueTable(letters, id="id", claim=Lease(), **roles), max_attempts=1)
        def send(body: str) -> None:
            raise SafeError("too heavy") if body == LONG_LETTER else ConnectionError

        self.order = order

    def post_letters(self, engine: sa.Engine) -> None:
        with engine.begin() as conn:
            letters.create(conn)
            conn.execute(letters.insert(), [{"body": each} for each in ("Hello", LONG_LETTER, "Goodbye")])
