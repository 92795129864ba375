"""Find problems after a deploy: pending jobs that no program knows, and workers that can't start."""

from rowlock.store import payload_schemas
from rowlock.store.admin.runnable import own_jobs
from rowlock.store.connections.database import Database
from rowlock.store.jobs.known_jobs import left_behind
from rowlock.worker.dropped_isolation import isolation_refusals
from rowlock.worker.feature import features_of, start_refusals
from rowlock.worker.registry import KnownVersions
from rowlock.worker.setup.app_view import AppView


def deployment_problems(app: AppView, db: Database) -> list[str]:
    """Return a message for each stuck job or refused start: what is wrong, and what to do. The tables must exist."""
    db.run(payload_schemas.load)
    known = KnownVersions(app, db)
    stuck_jobs = db.run(left_behind, known, own_jobs(known))
    feature_problems = [message for feature in features_of(app) for message in db.run(feature.check_deploy, app)]
    return [*stuck_jobs.values(), *feature_problems, *db.run(start_refusals, app), *isolation_refusals(app, db)]
