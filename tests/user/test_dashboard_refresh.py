"""In a real browser, a refresh never turns a click into another action (D2, U18)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rowlock import Access, App, Context, Signal
from support.browser import served
from support.waiting import wait_until

pytestmark = pytest.mark.rest
release = Signal[bool]("release")
remark = Signal[str]("remark")


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    app = App(f"sqlite:///{tmp_path}/shop.db", max_attempts=1, timeout=30)

    @app.job(name="expense")
    def expense(ctx: Context) -> None:
        ctx.wait_signal("manager", release, timeout="1d")
        ctx.wait_signal("director", release, timeout="1d")
        ctx.wait_signal("reason", remark, timeout="1d")

    @app.job(name="review")
    def review(ctx: Context) -> None:
        ctx.sleep("prepare", "1h")
        ctx.wait_signal("consent", release, timeout="1d")
        ctx.wait_signal("editor", remark, timeout="1d")
        ctx.wait_signal("chief", remark, timeout="1d")

    @app.job(name="nightly", schedule="0 4 29 2 *")
    def nightly() -> None: ...

    app.migrate()
    with app.worker_thread():
        yield app
    app.close()


@pytest.fixture
def page(app: App, chromium: Any) -> Iterator[Any]:
    with served(app.dashboard(authorize=lambda _: Access("ann", act=True))) as url:
        page = chromium.new_page(base_url=url)
        page.clock.install()
        yield page
        page.close()


def refresh(page: Any) -> None:
    page.wait_for_load_state()
    page.evaluate("delete window.swapped; addEventListener('htmx:after:swap', () => (window.swapped = true))")
    page.clock.fast_forward(5_000)
    wait_until(lambda: page.evaluate("window.swapped"))


def aim_at(page: Any, label: str) -> None:
    page.get_by_role("button", name=label).first.hover()


def click(page: Any) -> None:
    page.mouse.down()
    page.mouse.up()


def wait_for_step(app: App, step: str) -> None:
    wait_until(lambda: app.jobs.list(step=step, state="waiting").items)


def test_a_second_managers_click_does_not_answer_for_the_director(app: App, page: Any) -> None:  # contract: U18
    id = app.declared_jobs["expense"].enqueue().id
    wait_for_step(app, "manager")
    page.goto(f"/jobs/{id}")
    aim_at(page, "Send release: yes to step “manager”")
    app.steps.signal(id, "release", "false")
    wait_for_step(app, "director")
    refresh(page)
    assert "'director'" in page.locator(".why").inner_text()
    assert page.evaluate("underPointer().innerText") == "Send release: yes to step “manager”"
    assert page.locator("#answers button:enabled").count() == 0
    click(page)
    assert len(app.audit.list().items) == 1

    page.locator("#answers").get_by_role("link", name="Show what it waits for").click()
    page.get_by_role("button", name="Send release: yes to step “director”").click()
    assert "answers step 'director'" in page.get_by_role("status").inner_text()
    wait_for_step(app, "reason")
    refresh(page)
    page.locator("#answers").get_by_label("remark").fill("fine")
    page.get_by_role("button", name="Send signal to step “reason”").click()
    wait_until(lambda: app.jobs.get(id).state == "succeeded")


def test_a_text_survives_refreshes_and_stays_with_its_step(app: App, page: Any) -> None:  # contract: U18
    id = app.declared_jobs["review"].enqueue().id
    wait_for_step(app, "prepare")
    page.goto(f"/jobs/{id}")
    page.get_by_text("Send a signal in advance").click()
    page.get_by_label("remark").fill("half a ")
    app.jobs.run_now(id)
    wait_for_step(app, "consent")
    refresh(page)
    page.locator("#answers").wait_for()
    page.keyboard.type("thought")
    assert page.get_by_label("remark").input_value() == "half a thought"

    app.steps.signal(id, "release", "true")
    wait_for_step(app, "editor")
    page.reload()
    page.get_by_label("remark").fill("for the editor")
    app.steps.signal(id, "remark", '"first"')
    wait_for_step(app, "chief")
    refresh(page)
    assert page.get_by_role("button", name="Send signal to step “editor”").is_disabled()
    page.locator("#answers").get_by_role("link", name="Show what it waits for").click()
    page.get_by_role("button", name="Send signal to step “chief”").wait_for()
    assert page.get_by_label("remark").input_value() == ""


@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.parametrize("path", ["/queues", "/schedules"])
def test_a_second_operators_pause_meets_no_other_button(app: App, page: Any, path: str, width: int) -> None:
    # contract: D2
    wait_until(lambda: [each for each in app.schedules.list() if each.state == "ok"])
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(path)
    aim_at(page, "Pause")
    if path == "/queues":
        app.queues.pause("default")
    else:
        app.schedules.pause("nightly")
    refresh(page)
    page.get_by_role("button", name="Resume").wait_for()
    assert page.evaluate("underPointer()?.matches(':not(.moved)')") in {None, False}


def test_a_button_that_moves_under_the_pointer_waits_for_a_new_aim(app: App, page: Any) -> None:  # contract: D2
    expense = app.declared_jobs["expense"]
    id = expense.using(delay="1h").enqueue().id
    page.goto(f"/jobs/{id}")
    aim_at(page, "Run now")
    page.get_by_role("button", name="Run now").focus()
    app.jobs.cancel(id)
    refresh(page)
    assert page.evaluate("underPointer().innerText") == "Replay"
    submitted: list[str] = []
    page.on("request", lambda request: request.method == "POST" and submitted.append(request.url))
    page.keyboard.press("Enter")
    click(page)
    refresh(page)
    click(page)
    refresh(page)
    assert submitted == []

    page.mouse.move(0, 0)
    page.get_by_role("button", name="Replay").click()
    assert page.get_by_role("status").inner_text() == "1 job replayed."
