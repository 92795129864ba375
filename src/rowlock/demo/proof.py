"""The demo's final checks, against the tables and the generated pages."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import sqlalchemy as sa

from rowlock.demo import page


class Proof(NamedTuple):
    """One final check: whether it passed, its description, and what was found."""

    passed: bool
    claim: str
    shown: str


class Facts(NamedTuple):
    """Facts that aren't in the tables: which worker was killed, for example, and how long the takeover took."""

    pages: Path
    garbled: int
    killed: str
    survivor: str
    takeover_s: float


def run_proofs(engine: sa.Engine, facts: Facts) -> Iterator[Proof]:
    """Run the final checks, in display order."""
    with engine.connect() as connection:
        articles = _articles(connection)
        yield _all_are_published(articles)
        yield _pages_agree(articles, facts.pages)
        yield _embargoes_held(connection)
        yield _failure_was_retried(connection)
        yield _damaged_job_is_blocked(connection, facts.garbled)
        yield _survivor_took_over(connection, facts)
        yield _saved_steps_ran_once(connection)
        yield _rollback_left_nothing(connection)
        yield _front_page_is_written(connection, facts.pages)
        yield _nothing_is_left(connection)


def _query(connection: sa.Connection, sql: str) -> list[Any]:
    return list(connection.execute(sa.text(sql)))


def _articles(connection: sa.Connection) -> list[Any]:
    """Return each article with the job that publishes it."""
    sql = """
        SELECT a.slug, a.record, a.attempt, j.id AS job_id, j.state, j.attempt AS job_attempt
        FROM article a LEFT JOIN rowlock_job j ON j.job = 'news.publish' AND j.key = 'publish:' || a.id
    """
    return _query(connection, sql)


def _all_are_published(articles: list[Any]) -> Proof:
    done = sum(row.state == "succeeded" for row in articles)
    return Proof(done == len(articles) > 0, "every article is published", f"{done} of {len(articles)}")


def _pages_agree(articles: list[Any], pages: Path) -> Proof:
    """Check that the page, the article's row and the job's row name the same record and attempt."""
    agree = 0
    for row in articles:
        settled = (row.job_id, row.job_attempt)
        if (row.record, row.attempt) == settled and _wrote(pages / f"{row.slug}.html", *settled):
            agree += 1
    shown = f"{agree} of {len(articles)} pages agree with their rows"
    return Proof(agree == len(articles), "each page is by the attempt that settled", shown)


def _embargoes_held(connection: sa.Connection) -> Proof:
    sql = """
        SELECT count(*) AS embargoed, coalesce(sum(claimed_at < run_at), 0) AS early
        FROM rowlock_job WHERE job = 'news.publish' AND headers LIKE '%embargo%'
    """
    [row] = _query(connection, sql)
    return Proof(row.early == 0, "no embargo was broken", f"{row.embargoed} with an embargo, {row.early} early")


def _failure_was_retried(connection: sa.Connection) -> Proof:
    """Check that exactly one job has failed, twice, and that a later attempt has succeeded."""
    sql = """
        SELECT j.id, j.state, j.attempt, count(f.attempt) AS failed, max(f.attempt) AS last
        FROM rowlock_job j JOIN failure f ON f.record = j.id GROUP BY j.id, j.state, j.attempt
    """
    rows = _query(connection, sql)
    passed = [(row.state, row.failed, row.attempt > row.last) for row in rows] == [("succeeded", 2, True)]
    shown = ", ".join(f"job {row.id}: {row.failed} attempts failed, {row.attempt} published" for row in rows)
    return Proof(passed, "a source that failed twice was retried", shown)


def _damaged_job_is_blocked(connection: sa.Connection, garbled: int) -> Proof:
    """Check that only the garbled job is blocked, and that it has spent no attempt."""
    rows = _query(connection, "SELECT id, error_category, attempt FROM rowlock_job WHERE state = 'blocked'")
    passed = [tuple(row) for row in rows] == [(garbled, "corrupt_payload", 0)]
    shown = ", ".join(f"job {row.id}: {row.error_category}, {row.attempt} attempts spent" for row in rows)
    return Proof(passed, "a damaged payload was set aside", shown or "no job is blocked")


def _survivor_took_over(connection: sa.Connection, facts: Facts) -> Proof:
    """Check that each job of the killed worker has succeeded in a later attempt, in another worker."""
    sql = """
        SELECT h.record, h.attempt, j.attempt AS job_attempt, j.state, j.claimed_by <> h.claimed_by AS elsewhere
        FROM accident h JOIN rowlock_job j ON j.id = h.record WHERE j.job = 'news.publish' ORDER BY h.record
    """
    rows = _query(connection, sql)
    taken = [row for row in rows if row.state == "succeeded" and row.elsewhere and row.job_attempt > row.attempt]
    shown = ", ".join(f"job {row.record}: attempt {row.attempt} died, {row.job_attempt} published" for row in rows)
    shown += f"; takeover in {facts.takeover_s:.1f} s"
    return Proof(len(taken) == len(rows) > 0, f"{facts.survivor} took over what {facts.killed} held", shown)


def _saved_steps_ran_once(connection: sa.Connection) -> Proof:
    """Check that the two saved steps have started once, and only the interrupted one again."""
    *saved, last = _query(connection, "SELECT name, count(*) AS starts FROM stage GROUP BY name ORDER BY min(id)")
    passed = [row.starts for row in saved] == [1, 1] and last.starts > 1
    shown = ", ".join(f"{row.name}: {row.starts}" for row in saved)
    return Proof(
        passed, "saved steps didn't run again", f"starts of {shown}; of the unsaved {last.name}: {last.starts}"
    )


def _rollback_left_nothing(connection: sa.Connection) -> Proof:
    """Check that the article "spiked" and its job don't exist. The demo has rolled their transaction back."""
    sql = """
        SELECT (SELECT count(*) FROM article WHERE slug = 'spiked') AS articles,
               (SELECT count(*) FROM rowlock_job WHERE key = 'publish:spiked') AS records
    """
    [row] = _query(connection, sql)
    shown = f"{row.articles} articles, {row.records} jobs"
    return Proof(row.articles == row.records == 0, "a rollback has left no traces", shown)


def _front_page_is_written(connection: sa.Connection, pages: Path) -> Proof:
    sql = "SELECT id, state, attempt FROM rowlock_job WHERE job = 'news.front_page' AND state = 'succeeded'"
    rows = _query(connection, sql)
    passed = len(rows) == 1 and _wrote(pages / "index.html", rows[0].id, rows[0].attempt)
    return Proof(passed, "the front page is written", ", ".join(f"job {row.id}: {row.state}" for row in rows))


def _nothing_is_left(connection: sa.Connection) -> Proof:
    """Check that every job has succeeded or is blocked. The job that the demo has damaged stays blocked."""
    rows = _query(
        connection, "SELECT state, count(*) AS records FROM rowlock_job GROUP BY state ORDER BY count(*) DESC"
    )
    passed = {row.state for row in rows} == {"succeeded", "blocked"}
    return Proof(passed, "nothing is left undone", ", ".join(f"{row.records} {row.state}" for row in rows))


def _wrote(path: Path, record: int, attempt: int) -> bool:
    """Return whether this attempt wrote the page, and nobody has changed it since."""
    return page.evidence(path) == (record, attempt, True)
