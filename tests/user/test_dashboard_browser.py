"""The dashboard in a real browser: somebody finds out what failed, and repairs it."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rowlock import Access, App, Context, Dead, SafeError, Signal
from rowlock.testing import TestApp
from support.browser import served
from support.tenants import Shop
from support.waiting import wait_until

pytestmark = pytest.mark.rest
PASSWORD = "a long enough password"
HOSTILE = "<script>alert(1)</script><img src=x onerror=alert(2)>"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[App]:
    url = f"sqlite:///{tmp_path}/shop.db"
    app = App(settings={"database": {"default": {"url": url}}, "web": {"password": PASSWORD}})
    app.migrate()
    yield app
    app.close()


def test_find_out_what_failed_and_run_it_again(shop: App, chromium: Any) -> None:  # contract: D1, D2, D3, D4, Z3
    bank = ["down"]

    @shop.job(max_attempts=1, timeout=30, name="shop.charge")
    def charge(text: str) -> None:
        if bank == ["down"]:
            raise SafeError(f"the bank is down {HOSTILE}")

    @shop.job(max_attempts=1, timeout=30, name=f"shop.{HOSTILE}")
    def hostile(text: str) -> None: ...

    first = charge.using(key=HOSTILE).enqueue(HOSTILE).id
    charge.enqueue_many(["b", "c"])
    hostile.using(delay=60).enqueue("d")
    page = chromium.new_page()
    requests: list[str] = []
    wrong: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.on("console", lambda message: wrong.append(message.text) if message.type in {"error", "warning"} else None)
    page.on("pageerror", lambda error: wrong.append(str(error)))
    page.on("dialog", lambda dialog: wrong.append(dialog.message) or dialog.dismiss())

    with shop.worker_thread(), served(shop.dashboard()) as url:
        wait_until(lambda: len(shop.jobs.list(state="dead").items) == 3)
        page.goto(url)
        page.get_by_label("Your name").fill("ann")
        page.get_by_label("Password").fill("not the password")
        page.get_by_role("button", name="Log in").click()
        assert page.get_by_role("alert").inner_text() == "The password is wrong."
        assert "403" in wrong.pop()
        page.get_by_label("Your name").fill("ann")
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Log in").click()
        assert page.get_by_role("heading", level=1).inner_text() == "1 problem needs you"

        # One of them: read its error, look at its input, run it again, and see it succeed without a reload.
        page.get_by_role("link", name="Jobs", exact=True).click()
        page.get_by_text("Filters", exact=True).click()
        page.get_by_label("Key").fill(HOSTILE)
        page.get_by_role("button", name="Filter").click()
        assert "queue=" not in page.url
        page.get_by_role("link", name="shop.charge").click()
        assert f"the bank is down {HOSTILE}" in page.locator(".why").inner_text()
        page.get_by_role("link", name="Show", exact=True).click()
        assert HOSTILE in page.locator("pre.stored").inner_text()
        bank[0] = "open"
        page.get_by_role("button", name="Replay").click()
        assert page.get_by_role("status").inner_text() == "1 job replayed."
        page.get_by_text("It succeeded at").wait_for(timeout=15_000)
        assert shop.jobs.get(first).state == "succeeded"

        # The others: chosen on their page, counted, then run.
        page.get_by_role("link", name="Jobs", exact=True).click()
        page.get_by_role("link", name=re.compile("Dead")).click()
        page.get_by_label("Choose all on this page").check()
        page.get_by_role("button", name="Replay…").click()
        assert page.get_by_role("heading", level=1).inner_text() == "Replay 2 jobs?"
        page.get_by_role("button", name="Replay 2 jobs").click()
        wait_until(lambda: not shop.jobs.list(state="dead").items)

        page.get_by_role("link", name="Queues", exact=True).click()
        page.get_by_role("button", name="Pause").click()
        page.get_by_role("button", name="Resume").wait_for()
        assert {entry.by for entry in shop.audit.list().items} == {"ann"}

        # No other site can show it in a frame.
        page.goto("about:blank")
        page.set_content(f'<iframe src="{url}"></iframe>')
        wait_until(lambda: page.wait_for_timeout(50) or len(page.frames) == 2)
        assert "Queues" not in page.frames[1].content()
    assert [each for each in requests if not each.startswith((url, "about:"))] == []
    assert [each for each in wrong if "frame-ancestors" not in each and "X-Frame-Options" not in each] == []


TENANTS = [f"tenant_{n:02}" for n in range(24)]
ORDERS: dict[str | None, list[int]] = {name: [4700 + n, 4800 + n] for n, name in enumerate(TENANTS) if n % 2}


@pytest.fixture
def outage() -> Iterator[tuple[Shop, TestApp]]:
    """Request this before `chromium`, whose event loop would keep the test kit from running its own."""
    shop = Shop(TENANTS)
    with TestApp(shop.app) as t:
        shop.outage(t, ORDERS)
        yield shop, t


def test_an_outage_in_half_of_24_schemas_is_found_and_cured_in_five_clicks(
    outage: tuple[Shop, TestApp], chromium: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: V6
    monkeypatch.setattr("rowlock.web.status_cache.WAIT_S", 600)  # the diagnosis must not outlive the test
    shop, t = outage
    with served(shop.app.dashboard(authorize=lambda _: Access("ada", act=True))) as address:
        page = chromium.new_page()
        page.goto(address)
        assert page.locator("h1").inner_text() == "1 problem needs you"
        lines = page.evaluate("document.querySelector('td .bad[title$=PartnerDown]').getClientRects().length")
        assert lines == 1  # the list of schemas leaves room for the error's name
        page.get_by_text("24 jobs are dead in 12 schemas: shop.charge (PartnerDown)").click()
        page.get_by_role("link", name="Replay all").click()
        page.get_by_role("heading", name="Replay 24 jobs in 12 schemas?").wait_for()
        assert re.findall(r"tenant_\d+", page.locator(".schemas").inner_text()) == list(ORDERS)
        page.get_by_role("button", name="Replay 24 jobs").click()
        page.get_by_text("24 jobs replayed.").wait_for()
        with ThreadPoolExecutor() as threads:  # away from Playwright's event loop
            threads.submit(t.drain).result()
        page.get_by_role("link", name="Overview").click()
        page.get_by_role("heading", name=re.compile("All is quiet|Nothing needs you")).wait_for()
        page.close()
    assert sorted(shop.charged) == [(name, order) for name, own in ORDERS.items() for order in own]


IS_CLIPPED = "[...document.querySelectorAll('html, .panel')].some((each) => each.scrollWidth > each.clientWidth)"


def test_the_tables_of_tenants_fit_a_small_window(outage: tuple[Shop, TestApp], chromium: Any) -> None:
    # contract: D1, V6
    shop, _ = outage
    shop.app.queues.pause("billing", database="default.tenant_01")
    dashboard = shop.app.dashboard(authorize=lambda _: Access("ada", act=True, payloads=True, schemas=TENANTS[:4]))
    with served(dashboard) as address, closing(chromium.new_page(base_url=address)) as page:
        for path in "/jobs?state=dead", "/queues":
            page.goto(path)
            for width in 390, 761, 961, 1101, 1201:  # the narrowest of each layout
                page.set_viewport_size({"width": width, "height": 800})
                assert not page.evaluate(IS_CLIPPED), (path, width)
                assert page.locator("td:has(.tag)").first.bounding_box()["width"] >= 150, (path, width)


@pytest.mark.parametrize("payloads", [False, True])
@pytest.mark.parametrize("act", [False, True])
def test_find_waiting_orders_and_answer_them(shop: App, chromium: Any, act: bool, payloads: bool) -> None:
    # contract: D3, D7, U18
    approved, packed = Signal[bool]("approved"), Signal[None](f"packed {HOSTILE}")

    @shop.job(max_attempts=1, timeout=30, name="shop.refund")
    def refund() -> None: ...

    @shop.job(max_attempts=3, timeout=30, name="shop.fulfil")
    def fulfil(ctx: Context, card: str) -> None:
        ctx.add_compensation("refund", refund.prepare())
        if not ctx.wait_signal(f"approval {HOSTILE}", approved, timeout="3d"):
            raise Dead("refused")
        ctx.wait_signal("packing", packed, timeout="3d")

    page, wrong = chromium.new_page(), list[str]()
    page.on("console", lambda message: wrong.append(message.text))
    page.on("pageerror", lambda error: wrong.append(str(error)))
    dashboard = shop.dashboard(authorize=lambda _: Access("ann", act=act, payloads=payloads))

    def shown(path: str | None = None) -> str:
        if path:
            page.goto(url + path)
        page.wait_for_load_state()
        return " ".join(page.locator("main").inner_text().split())

    def send(id: int, label: str) -> None:
        page.goto(f"{url}/jobs/{id}")
        page.get_by_role("button", name=f"Send {label}").click()
        assert "was sent" in page.get_by_role("status").inner_text()

    with shop.worker_thread(), served(dashboard) as url:
        first, second, third = ids = [fulfil.enqueue("secret").id for _ in range(3)]
        wait_until(lambda: all(shop.jobs.get(id).waits_for for id in ids))
        shop.steps.signal(third, approved.name, "false")
        wait_until(lambda: shop.jobs.get(third).compensation == "done")
        assert "nothing is owed" in shown(f"/jobs/{third}")
        assert "Attempts at most 3 for each step" in shown()
        assert page.locator(".why.dead").count() == 0

        page.get_by_role("link", name="Workflows").click()
        assert f"approval {HOSTILE} waiting for a signal 2" in shown()
        page.get_by_role("link", name="2", exact=True).click()
        assert ("secret" in shown(), page.locator("tr[id^=record]").count()) == (payloads, 2)
        page.go_back()
        page.locator(".positions time").click()
        assert "refund only if the job is undone" in shown()
        assert (page.url, "outstanding" in shown()) == (f"{url}/jobs/{first}", False)
        if act:
            send(first, "approved: yes")
            send(second, "approved: no")
            wait_until(lambda: "packed" in (shop.jobs.get(first).waits_for or ""))
            send(first, packed.name)
            wait_until(lambda: [shop.jobs.get(id).state for id in ids] == ["succeeded", "dead", "dead"])
            assert "No workflow is under way" in shown("/workflows")
        else:
            assert "Send" not in shown()
        page.close()
    assert wrong == []
