"""The page of schedules, and its form."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import islice
from zoneinfo import ZoneInfo

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.features.schedules.cron import Cron
from rowlock.features.schedules.operations import ScheduleInfo
from rowlock.web.page import Page


def schedule_infos(page: Page) -> list[ScheduleInfo]:
    """Return the schedules of the page's database."""
    databases = page.views.program.databases
    wanted = page.database or (next(iter(databases)) if len(databases) == 1 else "default")
    return [info for info in page.views.schedules.list() if info.database == wanted]


def schedules(page: Page) -> Response:
    """List the schedules, with their next times."""
    now = datetime.now(UTC)
    rows: list[tuple[ScheduleInfo, str | None, list[datetime]]] = []
    for info in schedule_infos(page):
        job = page.views.program.declared_jobs.get(info.name)
        cron = job and job.schedule and job.schedule.cron
        rows.append((info, cron and cron.describe(), _next(cron, now) if cron else []))
    return page.draw("schedules.html", schedules=rows)


def _next(cron: Cron, now: datetime) -> list[datetime]:
    return [each.astimezone(ZoneInfo(cron.timezone)) for each in islice(cron.between(now), 2)]


def change_schedule(page: Page) -> Response:
    """Run, pause, resume, accept or forget a schedule."""
    name, action, does = page.asked("name") or "", page.asked("action"), page.views.schedules
    match action:
        case "run":
            return page.back(f"/jobs/{does.run(name, by=page.by)}", "This extra job runs as soon as a worker is free.")
        case "pause":
            does.pause(name, by=page.by)
            said = "is paused"
        case "resume":
            does.resume(name, by=page.by)
            said = "goes on"
        case "accept":
            does.accept(name, by=page.by)
            said = "follows its new times"
        case "forget":
            does.forget(name, by=page.by, database=page.database)
            said = "is forgotten"
        case _:
            raise HTTPException(400, "There is no such action.")
    return page.back("/schedules", f"{name} {said}.")
