"""Connects schedules to the engine."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy.engine import Connection
from typing_extensions import override

from rowlock.features.schedules import sql
from rowlock.features.schedules.scheduler import Scheduler
from rowlock.model.job import Job
from rowlock.store import schema
from rowlock.store.database import Database
from rowlock.worker.application import AppView
from rowlock.worker.background_service import Service
from rowlock.worker.feature import Feature, ServiceContext
from rowlock.worker.registry import jobs_of


class SchedulesFeature(Feature):
    """The feature that runs the scheduler. Workers refuse to start until changed schedules are accepted."""

    name = "schedules"
    tables = {schema.schedule: None}

    @override
    def check_database(self, conn: Connection, db: Database, app: AppView) -> Sequence[str]:
        jobs = _scheduled(jobs_of(app, db))
        return _changed(jobs, sql.read(conn, db)) if jobs else ()

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        if not (jobs := _scheduled(context.jobs)):
            return ()
        resources = context.resources
        scheduler = Scheduler(
            context.db,
            context.health("scheduler"),
            resources.events,
            context.app._meter,
            jobs,
            on_made=context.wake,
            is_draining=lambda: resources.draining,
        )
        return [scheduler]


def _scheduled(jobs: Sequence[Job[Any, Any]]) -> list[Job[Any, Any]]:
    return [job for job in jobs if job.schedule is not None]


def _changed(jobs: Sequence[Job[Any, Any]], snapshot: sql.CursorSnapshot) -> list[str]:
    """Return a message for each schedule that has changed since it last ran."""
    return [
        f"{job.where}: schedule={str(job.schedule.cron)!r} differs from the schedule that "
        f"database {job.database!r} knows, so no worker starts; run `rowlock schedules accept {job.name}`, or in the "
        f"deploy's own step `rowlock migrate --accept-schedules`, to use the new one from then on, or restore the old "
        f"one"
        for job in jobs
        if job.schedule is not None and sql.is_changed(job, snapshot.of(job))
    ]
