"""Five incidents in a real browser, from start to cure. Each cause is found within three clicks of the overview."""

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from rowlock import Access, App, Context, Dead, SafeError
from rowlock.store import schema
from support.browser import browser, served
from support.installed import skip_or_fail
from support.waiting import wait_until

pytestmark = pytest.mark.rest
Deploy = Callable[[], App]


class Operator:
    """A person at the dashboard, whose clicks are counted."""

    def __init__(self, page: Any, stack: ExitStack) -> None:
        self.page, self._stack, self._clicks = page, stack, 0

    def opens(self, app: App) -> None:
        dashboard = app.dashboard(authorize=lambda _request: Access("ann", act=True, payloads=True))
        self.page.goto(self._stack.enter_context(served(dashboard)))

    def clicks(self, name: str, role: str = "link") -> None:
        self._clicks += 1
        with self.page.expect_navigation():
            self.page.get_by_role(role, name=re.compile(name)).first.click()
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def searches(self, text: str) -> None:
        self._clicks += 1
        self.page.locator("#search input[name=search]").fill(text)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")

    def sees(self, text: str) -> None:
        self.page.locator("main").get_by_text(re.compile(text)).locator("visible=true").first.wait_for()

    def finds_cause(self, text: str) -> None:
        self.sees(text)
        assert self._clicks <= 3

    def sees_no_problem(self) -> None:
        self.clicks("Overview")
        self.sees("All is quiet|Nothing needs you")


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    try:
        with browser() as opened:
            yield opened
    except LookupError as missing:
        skip_or_fail(str(missing))


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Deploy]:
    """Return a function that creates another version of the application, on the same database."""
    settings = {"job": {"poll_ms": 20, "retry_base_ms": 3_600_000, "retry_max_ms": 3_600_000}}
    with ExitStack() as stack:

        def create() -> App:
            app = App(f"sqlite:///{tmp_path}/shop.db", settings=settings, max_attempts=10, timeout="1h")
            app.migrate()
            return stack.enter_context(closing(app))

        yield create


@pytest.fixture(params=[1280, 390], ids=["desktop", "phone"])
def ann(chromium: Any, deploy: Deploy, request: pytest.FixtureRequest) -> Iterator[Operator]:
    with ExitStack() as stack, closing(chromium.new_page(viewport={"width": request.param, "height": 800})) as page:
        yield Operator(page, stack)


def wait_for(app: App, state: str, count: int) -> None:
    wait_until(lambda: len(app.jobs.list(state=state).items) == count)


def backdate(app: App, column: str) -> None:
    c = schema.job.c[column]
    statement = schema.job.update().where(c.is_not(None)).values({c: datetime.now(UTC) - timedelta(minutes=20)})
    app.databases["default"].run(lambda conn, _db: conn.execute(statement).rowcount)


def test_a_partner_is_down(deploy: Deploy, ann: Operator) -> None:  # contract: D1, D2, O7, O8
    app, bank_is_down = deploy(), True

    @app.job(name="shop.charge")
    def charge(order: int) -> None:
        if bank_is_down:
            raise SafeError("the bank answered 503")

    charge.enqueue_many(range(12))
    with app.worker_thread():
        wait_for(app, "retrying", 12)
        ann.opens(app)
        ann.sees("needs? you$")
        ann.clicks("12 jobs are failing")
        ann.finds_cause("the bank answered 503")
        bank_is_down = False
        ann.clicks("Run now")
        ann.clicks("Run 12 jobs now", "button")
        wait_for(app, "succeeded", 12)
    ann.sees_no_problem()


@pytest.mark.parametrize("ann", [1366], indirect=True)
def test_a_bad_days_failures_and_buttons_fit_on_the_first_screen(deploy: Deploy, ann: Operator) -> None:  # contract: D1
    app = deploy()

    def fail(is_final: bool) -> None:
        raise (Dead if is_final else SafeError)("The partner has refused the request, and explains why. " * 8)

    for name, finals in {"mail": [True, False], "crm": [True], "refund": [True]}.items():
        app.job(name=f"desk.{name}")(fail).enqueue_many(finals * 12)
    app.run_burst()
    app.declared_jobs["desk.crm"].using(queue="unserved").enqueue(True)
    ann.opens(app)
    boxes = [each.bounding_box() for each in ann.page.get_by_role("link", name=re.compile("^(Replay|Run now)")).all()]
    assert [box["y"] + box["height"] <= 800 for box in boxes] == [True] * 4
    assert min(each.bounding_box()["width"] for each in ann.page.locator("td.reason").all()) > 300


@pytest.mark.parametrize("ann", [1280], indirect=True)
def test_a_refresh_keeps_the_counts_that_it_has_no_time_for(
    deploy: Deploy, ann: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D5
    monkeypatch.setattr("rowlock.store.admin.scan.FILTER_SAMPLE", 3)
    monkeypatch.setattr("rowlock.web.pages.jobs.REFRESH_TIMEOUT_S", 0)
    monkeypatch.setattr("rowlock.web.pages.jobs.SEARCH_TIMEOUT_S", 600)
    app = deploy()

    @app.job(name="shop.flood")
    def flood(number: int) -> None: ...

    ids = [each.id for each in flood.enqueue_many(range(9))]
    ann.opens(app)
    ann.page.goto(f"{ann.page.url}jobs?job=shop.flood&state=cancelled")
    for count in (1, 2):
        app.jobs.cancel(ids[count])
        ann.sees(f"^Cancelled {count}$")
        tabs = " ".join(ann.page.locator(".tabs").inner_text().split())
        assert tabs.startswith("All Pending 9 Due 9 Retrying Waiting Scheduled Running")
    ann.sees("live, except for some counts")


def test_a_step_name_is_not_broken_into_lines(deploy: Deploy, ann: Operator) -> None:  # contract: D1
    app = deploy()

    @app.job
    def restock() -> None: ...

    @app.job
    def fulfil(ctx: Context) -> None:
        ctx.add_compensation("restock", restock.prepare())
        ctx.sleep("packing", "1h")

    job = fulfil.enqueue()
    app.run_burst()
    ann.opens(app)
    ann.page.goto(f"{ann.page.url}jobs/{job.id}")
    heights = {name.bounding_box()["height"] for name in ann.page.locator(".attempt strong").all()}
    assert len(heights) == 1


def test_a_queue_name_has_a_typo(deploy: Deploy, ann: Operator) -> None:  # contract: D1, O8
    def charge(order: int) -> None: ...

    app, fixed = deploy(), deploy()
    app.job(name="shop.charge", queue="billing")(charge).using(queue="biling").enqueue_many([1, 2])
    with app.worker_thread():
        ann.opens(app)
        ann.finds_cause("typo for 'billing'")
        ann.clicks("No worker serves queue 'biling'")
        ann.sees("shop.charge")
    fixed.job(name="shop.charge", queue="billing")(charge)
    fixed.queue("biling")
    with fixed.worker_thread():
        wait_for(app, "succeeded", 2)
        ann.sees_no_problem()


def test_a_deploy_changed_a_signature(deploy: Deploy, ann: Operator) -> None:  # contract: D1, O8
    def send_to_one(recipient: str) -> None: ...
    def send(recipients: list[str]) -> None: ...
    def upgrade(recipient: str) -> Any:
        return fixed.declared_jobs["mail.send"].prepare([recipient])

    old, new, fixed = deploy(), deploy(), deploy()
    old.job(name="mail.send")(send_to_one).enqueue_many(["ann", "bob"])
    new.job(name="mail.send")(send)
    backdate(new, "run_at")
    with new.worker_thread():
        ann.opens(new)
        ann.sees("accepts=")
        ann.clicks("No worker accepts the stored signature")
        ann.finds_cause("'mail.send' with .* signature")
        ann.sees("'recipient' was removed, 'recipients' was added")
    fixed.job(name="mail.send", accepts=[upgrade])(send)
    with fixed.worker_thread():
        wait_for(new, "succeeded", 2)
        ann.sees_no_problem()


def test_a_lock_holder_hangs(deploy: Deploy, ann: Operator) -> None:  # contract: D1, D2, O8
    app = deploy()

    @app.job(name="shop.sync", lock="customer:7")
    async def sync(hangs: bool) -> None:
        if hangs:
            await asyncio.Event().wait()

    holder = sync.enqueue(True).id
    with app.worker_thread():
        wait_for(app, "running", 1)
        sync.enqueue_many([False] * 3)
        backdate(app, "claimed_at")
        ann.opens(app)
        ann.clicks(f"Job {holder} .* has held its lock for .*, with 3 due jobs waiting")
        ann.finds_cause("customer:7")
        ann.clicks("Cancel")
        assert "cancel_asked_at" not in app.jobs.explain(holder).facts
        ann.clicks("Cancel 1 job", "button")
        wait_for(app, "succeeded", 3)
        ann.sees_no_problem()


def test_a_customer_asks_about_one_order(deploy: Deploy, ann: Operator) -> None:  # contract: D1, D2, O7
    app, sent = deploy(), list[int]()

    @app.job(name="shop.send_invoice")
    def send_invoice(order: int) -> None:
        sent.append(order)

    ids = [each.id for each in send_invoice.enqueue_many(range(4745, 4755))]
    app.jobs.cancel(ids[5])
    with app.worker_thread():
        wait_for(app, "succeeded", 9)
        ann.opens(app)
        ann.searches("4750")
        ann.clicks("shop.send_invoice")
        ann.finds_cause("It was cancelled")
        ann.clicks("Replay", "button")
        wait_for(app, "succeeded", 10)
        ann.page.reload()
        ann.clicks("Rerun")  # the customer wants a second copy
        ann.clicks("Rerun 1 job", "button")
        wait_for(app, "succeeded", 11)
    assert sent.count(4750) == 2


@pytest.mark.parametrize("ann", [1280], indirect=True)
def test_the_badge_refreshes_and_a_purge_continues_by_itself(
    deploy: Deploy, ann: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D2
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 2)
    app = deploy()

    @app.job(name="shop.flood")
    def flood(number: int) -> Dead:
        return Dead("no")

    ann.opens(app)
    flood.enqueue_many(range(5))
    with app.worker_thread():
        ann.page.get_by_role("link", name="Failures 5").wait_for()
    ann.clicks("Purge all")
    ann.page.get_by_role("button", name="Purge 5 jobs").click()
    ann.sees(r"^5 jobs purged\.")
    assert app.jobs.list().items == []


def test_a_double_click_submits_once(deploy: Deploy, ann: Operator) -> None:  # contract: D2
    app = deploy()

    @app.job(name="bill", schedule="0 0 29 2 *")
    def bill() -> None: ...

    ann.opens(app)
    ann.clicks("Schedules")
    # Count the submissions and hold the page in place, as a slow response does.
    ann.page.evaluate("sent = 0; addEventListener('submit', e => { sent += !e.defaultPrevented; e.preventDefault() })")
    ann.page.get_by_role("button", name="Run now").dblclick()
    assert ann.page.evaluate("sent") == 1
