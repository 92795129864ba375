"""In a real browser, a double click does one thing, however fast the next page comes (D2)."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rowlock import Access, App, Context, Dead, Signal
from rowlock.model.jobs.limits import read_limit
from rowlock.store.admin.limits import declare_limits
from support.browser import served

pytestmark = pytest.mark.rest
go_ahead = Signal[bool]("go_ahead")

WATCH_CLICKS = """
window.activated = [];
addEventListener("click", (event) => {
  const control = event.target.closest("a, button, label, input, summary");
  if (control && !event.defaultPrevented) activated.push(control.innerText);
  event.preventDefault();
})"""
"""Lists the controls that clicks would activate, and holds the page in place."""


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    with closing(App(f"sqlite:///{tmp_path}/shop.db", max_attempts=1, timeout=30)) as app:

        @app.job(name="charge")
        def charge() -> Dead:
            return Dead("no card")

        @app.job(name="ask")
        def ask(ctx: Context) -> None:
            ctx.wait_signal("manager", go_ahead, timeout="1d")

        def report() -> None: ...

        for name in ("daily", "monthly", "weekly"):
            app.job(name=name, schedule="0 4 29 2 *")(report)
        app.migrate()
        app.databases["default"].run(declare_limits, [read_limit("partner", 5, 60, "1m", None)])
        for job in (charge, charge, ask):
            job.enqueue()
        app.run_burst()
        for queue in ("a", "b", "c"):
            charge.using(queue=queue, delay="1h").enqueue()
        yield app


@pytest.fixture
def page(app: App, chromium: Any) -> Iterator[Any]:
    """A page whose time stands still, so that each click comes just after the page has loaded."""
    dashboard = app.dashboard(authorize=lambda _: Access("ann", act=True, payloads=True))
    with served(dashboard) as url, closing(chromium.new_page(base_url=url)) as page:
        page.clock.install(time=0)
        page.clock.pause_at(3_600)
        yield page


def button(page: Any, label: str) -> Any:
    return page.locator("main :is(button, a)").get_by_text(label).last


def click(page: Any, label: str) -> None:
    page.clock.run_for(500)
    with page.expect_navigation():
        button(page, label).click()


def press(page: Any, click_count: int = 1) -> None:
    page.mouse.down(click_count=click_count)
    page.mouse.up(click_count=click_count)


@pytest.mark.parametrize("width", [1280, 390])
def test_the_second_click_does_nothing_on_the_next_page(app: App, page: Any, width: int) -> None:  # contract: D2
    page.set_viewport_size({"width": width, "height": 800})
    for path, label, changes in [
        ("/jobs/1", "Replay", 1),
        ("/jobs/1", "Cancel…", 0),
        ("/change?action=cancel&id=1", "Cancel 1 job", 1),
        ("/jobs/4", "Run now", 1),
        ("/jobs/3", "Send go_ahead: yes to", 1),
        ("/jobs/2", "Others that failed like this", 0),
        ("/queues", "Pause", 1),
        ("/queues", "Resume", 1),
        ("/schedules", "Pause", 1),
        ("/schedules", "Run now", 1),
    ]:
        before = len(app.audit.list().items)
        page.goto(path)
        click(page, label)
        page.evaluate(WATCH_CLICKS)
        press(page)
        assert (label, page.evaluate("activated"), len(app.audit.list().items)) == (label, [], before + changes)


def test_a_later_click_at_the_same_spot_counts(page: Any) -> None:  # contract: D2
    page.goto("/jobs/1")
    click(page, "Replay")
    page.evaluate(WATCH_CLICKS)
    page.clock.run_for(500)
    press(page, click_count=2)  # a system can be set to slow double clicks
    assert page.evaluate("activated") == []
    press(page)
    assert page.evaluate("activated") == ["Cancel…"]


def test_the_guard_is_there_before_the_page_is(page: Any) -> None:  # contract: D2
    page.goto("/jobs/1")
    held: list[Any] = []
    page.route("**/htmx*", lambda route: held.append(route))  # noqa: PLW0108 - Playwright sets an attribute on it
    button(page, "Replay").click(no_wait_after=True)
    button(page, "Cancel…").wait_for()
    page.evaluate(WATCH_CLICKS)
    page.clock.run_for(500)
    press(page)
    assert page.evaluate("activated") == []
    for route in held:
        route.abort()


@pytest.mark.parametrize("width", [1280, 390])
def test_a_notice_moves_nothing_and_can_be_closed(page: Any, width: int) -> None:  # contract: D2
    page.set_viewport_size({"width": width, "height": 800})
    for path, label, role in [
        ("/queues", "Pause", "status"),
        ("/schedules", "Pause", "status"),
        ("/limits", "Change", "alert"),
    ]:
        page.goto(path)
        place = page.locator("tbody tr").first.bounding_box()
        click(page, label)
        assert page.locator("tbody tr").first.bounding_box() == place
        notice = page.get_by_role(role).bounding_box()
        assert 0 <= notice["y"] <= 800 - notice["height"]
        page.get_by_role("button", name="Close").press("Enter")
        page.get_by_role(role).wait_for(state="hidden")


@pytest.mark.parametrize("width", [1280, 390])
def test_a_limits_boxes_have_labels_and_its_button_stays(app: App, page: Any, width: int) -> None:  # contract: D2
    page.set_viewport_size({"width": width, "height": 800})
    page.goto("/limits")
    assert page.locator("form.numbers label").all_inner_texts() == ["Concurrency", "Rate"]
    left = button(page, "Change").bounding_box()["x"]
    page.get_by_label("Rate").fill("30")
    click(page, "Change")
    assert [(each.concurrency, each.rate) for each in app.limits.list()] == [(5, 30)]
    assert button(page, "Change").bounding_box()["x"] == pytest.approx(left, abs=1)
