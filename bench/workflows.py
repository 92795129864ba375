"""How long the Workflows page and the lists behind its counts take with many waiting jobs."""

from __future__ import annotations

import html
import re
from contextlib import closing

import sqlalchemy as sa
from starlette.testclient import TestClient

from bench.pages import median_ms
from bench.places import place, settle_down
from bench.steps import add_waiting_jobs
from rowlock import Access, App

DONE_STEPS = 4
"""How many steps each job has saved before its wait."""


def measure(database: str, waiting: int, times: int = 5) -> dict[str, float]:
    """Return the median milliseconds of the page, and of the slowest list that it links to."""
    with place(database, "_workflows") as here, closing(App(here.url)) as app:
        app.migrate()
        add_waiting_jobs(here, waiting)
        app.databases["default"].run(_add_steps)
        settle_down(here)
        browser = TestClient(app.dashboard(authorize=lambda _request: Access("ada")))
        links = re.findall(r'href="(/jobs\?[^"]*)">([\d,]+)<', browser.get("/workflows").text)
        assert sum(int(count.replace(",", "")) for _, count in links) == waiting
        lists = [median_ms(browser, html.unescape(path), times) for path, _ in links]
        return {"page_ms": median_ms(browser, "/workflows", times), "list_ms": max(lists)}


def _add_steps(conn: sa.Connection, _: object) -> None:
    """Add the earlier steps. Give the oldest jobs a wait of their own, so that its list has to pass all others."""
    conn.exec_driver_sql("UPDATE rowlock_step SET name = 'rare' WHERE job_id < 10")
    conn.exec_driver_sql("UPDATE rowlock_job SET claimed_at = created_at")
    for number in range(DONE_STEPS):
        conn.exec_driver_sql(
            "INSERT INTO rowlock_step (job_id, name, kind, number, status, value, started_at, saved_at)"
            f" SELECT job_id, 'step {number}', 'step', 0, 'done', 'null', started_at, saved_at"
            " FROM rowlock_step WHERE status = 'waiting'"
        )
