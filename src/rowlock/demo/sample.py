"""The shop's day of sample history. Its jobs really run, on the test kit's clock. The charts' numbers are made up."""

from datetime import UTC, datetime, timedelta
from itertools import count, islice
from math import sin, tau

from sqlalchemy import Connection

from rowlock import App
from rowlock.demo import shop
from rowlock.model.helpers.percentiles import BINS, bin_of
from rowlock.store.history import MINUTE, QUARTER, Counters, add_counters, bucket_start
from rowlock.store.sql_context import SqlContext
from rowlock.testing import TestApp

DAY = timedelta(days=1)
OUTAGE = range(32, 53)
"""How many minutes ago the carrier was down. After half an hour, the overview no longer reports its failure rate."""
orders = count(4700)


def seed(app: App) -> None:
    """Fill the shop's database with the last 24 hours."""
    db = app.databases["default"]
    sleep = shop.World.sleep
    with TestApp(app, engine=db.url, now=datetime.now(UTC) - DAY, allow_failures=True) as day:

        async def skip(seconds: float) -> None:
            day.advance(seconds)

        shop.World.sleep = skip
        _run_jobs(app, day)
        shop.World.sleep = sleep
    db.run(_fill_charts)


def _run_jobs(app: App, day: TestApp) -> None:
    end = day.now + DAY

    def run_at(minutes_ago: int) -> None:
        day.advance(end - minutes_ago * MINUTE - day.now)
        shop.World.carrier_is_down = minutes_ago in OUTAGE
        day.drain()

    large: list[int] = []
    for minutes_ago in (1300, 900, 400, 130):
        run_at(minutes_ago)
        shop.onboard.enqueue_many(islice(orders, 3))
        large += [shop.fulfil.using(key=f"order:{n}").enqueue(n).id for n in islice(orders, 2)]
        day.drain()
    run_at(52)
    shop.fulfil.signal(shop.approval, True, id=large[0])  # its last step will fail
    for order in islice(orders, 7):
        shop.place_order(order)
    for minutes_ago in (51, 45, 39, 33, 2):
        run_at(minutes_ago)
    app.jobs.cancel(large[1], by="ada")
    for id in large[2:4]:
        shop.fulfil.signal(shop.approval, True, id=id)
    run_at(1)
    with app.batch(then=shop.publish_catalog) as batch:
        shop.resize_photo.enqueue_many(range(48), batch=batch)


def _fill_charts(conn: Connection, db: SqlContext) -> None:
    now = datetime.now(UTC)
    at = bucket_start(now - DAY, QUARTER)
    with db.transaction(conn):
        while at < now:
            minutes = 15 if now - at > 5 * QUARTER else 1  # the charts show the last hour by the minute
            placed = round((40 + 18 * sin(tau * ((at - now) / DAY + 0.35))) * shop.random.uniform(0.9, 1.1))
            failed = round(placed * shop.random.uniform(0.4, 0.7)) if (now - at) // MINUTE in OUTAGE else 0
            counters = {
                ("mail", "shop.send_invoice"): _counters(placed, 0, 0.2, minutes),
                ("default", "shop.book_shipping"): _counters(placed - failed, failed, 2 if failed else 0.5, minutes),
            }
            add_counters(conn, db, counters, now - at)
            at += minutes * MINUTE


def _counters(succeeded: int, failed: int, seconds: float, minutes: int) -> Counters:
    """Return the counters of some minutes. Each has these attempts, which run for about `seconds`."""
    runs, waits = ([mean * shop.random.uniform(0.5, 1.5) for _ in range(succeeded + failed)] for mean in (seconds, 0.1))
    totals = [succeeded, failed, len(runs), round(sum(runs) * 1e6), len(waits), round(sum(waits) * 1e3)]
    bins = [indexes.count(n) for indexes in ([*map(bin_of, runs)], [*map(bin_of, waits)]) for n in range(BINS)]
    return Counters.of(number * minutes for number in totals + bins)
