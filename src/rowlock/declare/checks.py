"""Static checks of an application. They run no query."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from rowlock.declare.declarations import shadowed_path
from rowlock.declare.group import JobGroup
from rowlock.errors import RowlockError, StartRefused
from rowlock.model.helpers.source_location import Site
from rowlock.model.helpers.validation import pluralize
from rowlock.model.jobs.job import Job
from rowlock.model.settings.settings import unread_file
from rowlock.store.connections.database import Database
from rowlock.worker.connection_budget import needs_of, refuse_small_pool
from rowlock.worker.feature import features_of
from rowlock.worker.setup.findings import Finding, handler_problems, not_configured
from rowlock.worker.setup.lease_length import given_lease, is_strict
lazy from rowlock.declare.source_check import user_modules
lazy from rowlock.worker.dropped_isolation import declared_refusals
lazy from rowlock.worker.setup.app_view import AppView


def startup_findings(app: AppView, site: Site, queues: Collection[str] | None = None) -> list[Finding]:
    """Return the problems that prevent a start. `site` is where the App is created. `queues` is None for all."""
    findings = [Finding(site.file, site.line, "queue", message) for message in _queue_problems(app)]
    if unread := unread_file(app.settings):
        findings.insert(0, Finding(unread.path, 1, "settings", unread.message))
    try:
        databases = app.databases
    except RowlockError as exc:  # a secret is missing, or a URL is invalid
        return [*findings, Finding(site.file, site.line, "settings", str(exc))]
    findings += [Finding(site.file, site.line, code, message) for code, message in _database_problems(databases)]
    findings += [Finding(site.file, site.line, "pool", message) for message in _pool_problems(app, databases, queues)]
    jobs = [job for name, job in app.declared_jobs.items() if name == job.name]  # skip aliases
    for job in jobs:
        site = job._definition.site
        findings += [Finding(site.file, site.line, *problem) for problem in _job_problems(app, job, databases)]
    return findings + [finding for feature in features_of(app) for finding in feature.check(app)]


def isolation_findings(app: AppView, site: Site) -> list[Finding]:
    """Return the handlers that a worker would refuse for their engine's isolation level. Other workers can start."""
    try:
        databases = app.databases.values()
    except RowlockError:  # `startup_findings` reports it
        return []
    messages = [message for db in databases for message in declared_refusals(app, db)]
    return [Finding(site.file, site.line, "isolation", message) for message in messages]


def unincluded_group_findings(groups: list[JobGroup]) -> list[Finding]:
    """Return a finding for each group that has jobs or subscriptions, but that no application has included."""
    return [
        Finding(
            group._site.file,
            group._site.line,
            "not-included",
            f"a JobGroup with {_describe_members(group)} isn't included in any application. Add its module to "
            "App(include=[…]), or call app.include(…).",
        )
        for group in groups
        if (group.jobs or group.subscriptions) and group.app is None
    ]


def shadowed_module_findings() -> list[Finding]:
    """Return findings for user modules that are shadowed by a module of the same name. Their jobs aren't loaded."""
    return [
        Finding(
            str(shadowed),
            1,
            "ignored",
            f"Python ignores {shadowed.name} and imports {module.__file__} instead. Merge them, or rename one.",
        )
        for module in user_modules()
        if (shadowed := shadowed_path(module))
    ]


def _describe_members(group: JobGroup) -> str:
    counts = {"job": len(group.jobs), "subscription": len(group.subscriptions)}
    return " and ".join(pluralize(count, noun) for noun, count in counts.items() if count)


def refuse_start(findings: list[Finding]) -> None:
    """Raise StartRefused with all findings, if there are any."""
    if len(findings) == 1:
        raise StartRefused(findings[0].message)
    if findings:
        raise StartRefused("\n".join([f"{len(findings)} problems:", *(f"- {each.message}" for each in findings)]))


def _queue_problems(app: AppView) -> Iterator[str]:
    for name, workers in app.declared_queues.items():
        if workers is not None and name in app.settings.job.queues:
            yield (
                f"queue {name!r} has workers={workers} in the code, but the setting job.queues.{name} is "
                f"{app.settings.job.queues[name]}. Set the number in one place."
            )


def _job_problems(app: AppView, job: Job[Any, Any], databases: Mapping[str, Database]) -> Iterator[tuple[str, str]]:
    """Yield the reasons why a handler could never start. Without this check, its jobs would be retried forever."""
    if problem := job._definition.wrong_limit(job.limit, app._declared_limits):
        yield "limit", problem
    db = databases.get(job.database)
    if db is None:
        yield "database", not_configured(job._definition.where, job.database, databases)
        return
    if job._definition.has_handler:
        yield from handler_problems(job, given_lease(job, app.settings), db, strict=is_strict(job, app.settings))


def _database_problems(databases: Mapping[str, Database]) -> Iterator[tuple[str, str]]:
    """Yield missing drivers, and two names with the same URL and schema. A worker finds other duplicates at startup."""
    first_names: dict[object, str] = {}
    for name, db in databases.items():
        url = db.url
        if db.tenant is None and (problem := db.driver_problem()):
            yield "driver", problem
        if url.database in (None, "", ":memory:"):  # this URL doesn't identify a database
            continue
        identity = (
            url.get_backend_name(),
            url.host,
            url.port,
            url.database,
            db.schema,
            tuple(sorted(url.query.items())),
        )
        first_name = first_names.setdefault(identity, name)
        if first_name != name:
            yield (
                "database",
                f"databases {first_name!r} and {name!r} have the same URL. Use one name for each database.",
            )


def _pool_problems(app: AppView, databases: Mapping[str, Database], queues: Collection[str] | None) -> Iterator[str]:
    try:
        needs = needs_of(app, queues)
    except StartRefused as exc:
        yield str(exc)
        return
    for name, db in databases.items():
        try:
            if db.tenant is None:  # tenant schemas share their parent's pool
                refuse_small_pool(db, needs[name])
        except StartRefused as exc:
            yield str(exc)
