"""An operator's tour in a real browser, beside real workers: in Flask with tenants and Celery, and in Django."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware
from werkzeug.serving import make_server

from rowlock import Access, App, SafeError
from rowlock.flask import as_wsgi
from support.celery_shop import Shop, shop  # noqa: F401
from support.databases import Database
from support.django_site import Site
from support.own import free_port, is_listening
from support.post_office import LONG_LETTER, PostOffice
from support.waiting import wait_until

# ruff: noqa: F811
pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

TASKS = """
from rowlock.web.pages import jobs
from support.post_office import PostOffice

jobs.SEARCH_TIMEOUT_S = 600
office = PostOffice(app)
"""
CLICK_THREE_TIMES = """(button) => [2, 1, 1].map((detail) => {
  let isSent = false;
  addEventListener("submit", (event) => (isSent = !event.defaultPrevented));
  button.dispatchEvent(new MouseEvent("click", { detail, bubbles: true, cancelable: true }));
  return isSent;
})"""
"""Says which clicks send the form: the rest of a double click on the previous page, a click, and an impatient one."""


class Operator:
    """Somebody who double-clicks everything."""

    def __init__(self, page: Any, base: str) -> None:
        self.page = page
        self.base = base
        self.faults: list[str] = []
        page.set_default_timeout(60_000)
        page.add_init_script("sessionStorage.clear()")  # or each new page would cover the last click's spot for a while
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("response", lambda each: each.status < 400 or "favicon" in each.url or self.faults.append(each.url))

    @property
    def text(self) -> str:
        return " ".join(self.page.locator("main").inner_text().split())

    def open(self, path: str, until: str = "") -> None:
        """Load a page, as soon as it has these words."""

        def words() -> str:
            return " ".join(re.sub(r"<[^>]*>", " ", self.page.request.get(self.base + path).text()).split())

        wait_until(lambda: not until or until in words(), 60, words)
        self.page.goto(self.base + path)

    def click(self, label: str) -> None:
        with self.page.expect_navigation():
            self.page.locator("main :is(a, button, [type=submit])").get_by_text(label).first.dblclick()

    def search(self, words: str) -> None:
        self.page.get_by_label("Search jobs").fill(words)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")


def repair_an_order(ann: Operator) -> None:
    ann.open("/jobs?state=waiting", until="Waiting 5")
    ann.search('customer="Jörg Müller", number=47')
    assert ann.page.locator("tbody tr").count() == 1
    ann.click("order")
    order = ann.page.url.removeprefix(ann.base)
    id = order.rpartition("/")[2]
    ann.click("Cancel…")
    assert "This also cancels up to 4 child jobs." in ann.text
    ann.click("Cancel 1 job")
    assert "1 job cancelled" in ann.text

    ann.open("/jobs?state=cancelled", until="Cancelled 5")
    ann.click("parcel")
    assert f"Its parent, job {id}, was cancelled, which cancels its children." in ann.text
    ann.open("/audit")
    assert f"Cancelled 2 jobs started by job {id}." in ann.text
    assert ann.text.count(f"Cancelled job {id}") == 1
    ann.open(order)
    ann.click("Replay…")
    assert "This also replays up to 4 child jobs." in ann.text
    ann.click("Replay 1 job")

    ann.open("/jobs?state=waiting", until="Waiting 5")
    ann.click("label")
    ann.page.get_by_label("address: text").fill("Königstraße 7")
    ann.click("Send signal to step")
    ann.open("/jobs?state=dead", until="Dead 2")
    assert "no such street: Königstraße 7" in ann.text
    ann.click("parcel")
    ann.click("Purge…")
    assert "1 waiting parent job may fail." in ann.text
    ann.click("Purge 1 job")
    assert "1 job purged." in ann.text


def repair_the_letters(ann: Operator) -> None:
    ann.open("/rows?queue=letter", until="3 in table letter")
    assert ann.text.count("failed: ConnectionError") == 2
    ann.click("Show all")
    assert LONG_LETTER in ann.text
    ann.page.get_by_label("Choose row 2").check()
    ann.click("Replay…")
    ann.click("Replay 1 dead row")
    assert "1 row replayed." in ann.text

    ann.open("/rows?queue=letter", until="too heavy")
    ann.page.get_by_label("Error contains").fill("connection")
    ann.click("Filter")
    ann.click("Purge all matching rows…")
    ann.click("Purge 2 dead rows")
    assert "2 rows purged." in ann.text
    ann.open("/audit")
    assert re.findall(r"(\w+ \d) dead rows? of queue 'letter'", ann.text) == ["Purged 2", "Replayed 1"]


@pytest.fixture
def tenant(database: Database, engine: sa.Engine) -> Iterator[str]:
    name = f"{database.parsed.database}_acme"
    yield name
    with engine.begin() as conn:
        conn.exec_driver_sql(f"DROP SCHEMA IF EXISTS {name}")


@pytest.fixture
def app_factory(tenant: str, app_factory: Callable[..., App], database_url: str) -> Callable[..., App]:
    return partial(app_factory, settings={"database": {"default": {"url": database_url, "schemas": [tenant]}}})


@contextmanager
def in_flask(app: App) -> Iterator[str]:
    site = Flask("shop")
    jobs = as_wsgi(app.dashboard(authorize=lambda _: Access("ann", act=True, payloads=True)))
    site.wsgi_app = DispatcherMiddleware(site.wsgi_app, {"/ops": jobs})
    server = make_server("127.0.0.1", 0, site, threaded=True)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.port}/ops"
    finally:
        server.shutdown()
        thread.join()


@pytest.mark.new_database
@pytest.mark.databases("mariadb", "mysql", reason="D1: the tour in Django runs on SQLite")
@pytest.mark.sql("mariadb", "mysql")
def test_in_flask_with_tenants_and_celery(
    shop: Shop, tenant: str, engine: sa.Engine, chromium: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: D1, D2, Q16, V6, Y9
    monkeypatch.setattr("rowlock.web.pages.jobs.SEARCH_TIMEOUT_S", 600)

    @shop.task(bind=True, max_retries=1)
    def charge(self: Any, customer: str) -> None:
        raise self.retry(exc=SafeError("the bank is down"), countdown=0)

    office = PostOffice(shop.app)
    office.post_letters(engine)
    with shop.app.in_schema(tenant):
        office.order.enqueue("Jörg Müller", 47)
    with in_flask(shop.app) as base, closing(chromium.new_page()) as page:
        ann = Operator(page, base)
        with shop.app.worker_thread():
            repair_an_order(ann)
            repair_the_letters(ann)

        with shop.app.in_schema(tenant):
            charge.delay(customer="Zoë")
        with shop.worker():
            ann.open("/jobs?state=dead&job=charge", until="the bank is down")
        ann.search('customer="Zoë"')
        ann.click("Replay all that match…")
        ann.click("Replay 1 job")
        assert "1 job replayed." in ann.text
        ann.click("Show all its tries")
        assert page.locator("tbody .tag").all_inner_texts() == ["due", "retried"]
    assert ann.faults == []


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    with Site(tmp_path, "sqlite:///site.db", settings="DEBUG = True; INSTALLED_APPS += WEB_APPS") as site:
        with (site.folder / "shop/tasks.py").open("a") as file:
            file.write(TASKS)
        script = """
            import sqlalchemy as sa
            from django.contrib.auth.models import User

            User.objects.create_superuser("ann", password="password")
            tasks.office.post_letters(sa.create_engine("sqlite:///site.db"))
            tasks.office.order.enqueue("Jörg Müller", 47)
            """
        site.run(script, migrate=True)
        yield site


def test_in_django_and_its_admin(site: Site, chromium: Any) -> None:  # contract: D1, D2, G3, G6, Q16
    port = free_port()
    site.start("manage.py", "runserver", "--noreload", str(port))
    site.worker()
    wait_until(lambda: is_listening(port), 60)
    page = chromium.new_page()
    ann = Operator(page, f"http://127.0.0.1:{port}/ops/jobs")
    ann.open("/")
    page.get_by_label("Username").fill("ann")
    page.locator("[name=password]").fill("password")
    ann.click("Log in")
    repair_an_order(ann)
    repair_the_letters(ann)

    admin = Operator(page, f"http://127.0.0.1:{port}/admin/rowlock/job/")
    page.set_viewport_size({"width": 390, "height": 800})
    admin.open("")
    page.get_by_label("Select job 1", exact=True).check()
    for label, answer in [("Cancel selected", "2 child jobs. Job: 1"), ("Yes, cancel", "1 job cancelled")]:
        with page.expect_navigation():
            assert page.get_by_role("button", name=label).evaluate(CLICK_THREE_TIMES) == [False, True, False]
        assert answer in admin.text
    assert page.get_by_role("cell", name="order").bounding_box()["width"] > 100
    assert ann.faults == []
