"""The demo itself: articles and jobs, two workers, one of which is killed, and the final checks."""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock.demo import newsroom
from rowlock.demo.markdown_reader import DemoError, Story
from rowlock.demo.newsroom import Accident, Article, Publish, Stage, app
from rowlock.demo.proof import Facts, run_proofs
from rowlock.demo.screen import Screen
from rowlock.demo.workers import Worker

LONGEST_S = 120.0
"""When the demo gives up. On a busy machine, the workers' start alone can take half a minute."""
EMBARGOES_S = (3.0, 4.0, 5.0)
"""The articles' publication delays, from the demo's start. The first worker is usually ready earlier."""
POLL_S = 0.02


class Scenario:
    """One run of the demo. `home` is its directory."""

    def __init__(self, home: Path, screen: Screen) -> None:
        self.home = home
        self.screen = screen
        self.engine = newsroom.engine()
        self.workers: list[Worker] = []

    def run(self, read: list[Story]) -> bool:
        """Run the demo with these stories. Return whether all final checks pass."""
        app.migrate()
        newsroom.Base.metadata.create_all(self.engine)
        try:
            slow, failing = self._write(read)
            garbled = self._damage()
            letter = newsroom.newsletter.enqueue().id
            # The first worker starts alone, so that it gets both of the jobs that the kill is to interrupt.
            victim = self._start_worker("A")
            self._wait(lambda: self._have_slow_jobs_begun(slow), f"jobs {slow} and {letter} to start")
            survivor = self._start_worker("B")
            self.screen.happened(f"two workers ready: {victim} and {survivor}")
            self._wait_for_success(failing)
            attempt = app.jobs.get(failing).attempt
            self.screen.happened(f"the source of job {failing} failed twice; attempt {attempt} published it")
            self._wait(lambda: self._published() == len(read) - 1, "the other articles")  # or the kill might hit one
            takeover_s = self._kill_and_recover(victim, survivor, slow)
            self._wait_for_success(letter)
            self.screen.happened(f"job {letter}, killed too, went on at its third step", "bold green")
            self._wait(lambda: self._published() == len(read), "every article to be published")
            self.screen.happened(f"{len(read)} of {len(read)} articles published")
            self._wait_for_success(newsroom.front_page.using(key="front page").enqueue().id)
            code = survivor.drain(LONGEST_S)
            self.screen.happened(f"front page written; {survivor.name} drained on SIGTERM, exit code {code}")
            self.screen.heading("What the tables say")
            results = list(
                run_proofs(self.engine, Facts(self.home / "pages", garbled, victim.name, survivor.name, takeover_s))
            )
            for proof in results:
                self.screen.proof(*proof)
            return code == 0 and all(proof.passed for proof in results)
        finally:
            for worker in self.workers:
                worker.reap()
            app.close()
            self.engine.dispose()

    def _write(self, read: list[Story]) -> tuple[int, int]:
        """Write each article and its job in one transaction. Return the ids of the slow job and the failing job."""
        now = datetime.now(UTC)
        records: list[int] = []
        for number, story in enumerate(read):
            trouble = {0: newsroom.SLOW, 1: newsroom.FAILS_TWICE}.get(number)
            embargo = None
            if number % 3 == 2:
                embargo = now + timedelta(seconds=EMBARGOES_S[number // 3 % len(EMBARGOES_S)])
            with Session(self.engine) as session, session.begin():
                records.append(_submit(session, story, trouble, embargo))
        with Session(self.engine) as session:
            _submit(session, Story("spiked", "Spiked", "nowhere", ""), key="publish:spiked")
            session.rollback()
        self.screen.happened("every article written in one transaction with its publish job; one rolled back")
        return records[0], records[1]

    def _damage(self) -> int:
        """Enqueue a job and corrupt its payload. Return its id."""
        record = newsroom.publish.using(key="garbled").enqueue(Publish(1)).id
        with self.engine.begin() as connection:
            damage = "UPDATE rowlock_job SET payload = substr(payload, 1, 7) WHERE id = :id"
            connection.execute(sa.text(damage), {"id": record})
        self.screen.happened(f"the payload of job {record} damaged by plain SQL")
        return record

    def _start_worker(self, name: str) -> Worker:
        """Start a worker, and wait until it is ready."""
        worker = Worker(name, self.home)
        self.workers.append(worker)
        self._wait(lambda: worker.ready, f"worker {name}")
        return worker

    def _have_slow_jobs_begun(self, slow: int) -> bool:
        """Return whether the slow job has written its page, and the newsletter is in its last step."""
        has_page = sa.exists().where(Article.record == slow)
        is_in_last_step = sa.exists().where(Stage.name == newsroom.STAGES[-1])
        with Session(self.engine) as session:
            return bool(session.scalar(sa.select(has_page & is_in_last_step)))

    def _kill_and_recover(self, victim: Worker, survivor: Worker, slow: int) -> float:
        """Kill the worker that runs the slow job. Return the seconds until the survivor has claimed that job."""
        owner = app.jobs.get(slow).worker
        killed_at = datetime.now(UTC)
        victim.kill()
        with Session(self.engine) as session, session.begin():
            held = "SELECT id, attempt, claimed_by FROM rowlock_job WHERE state = 'running' AND claimed_by = :by"
            for row in session.execute(sa.text(held), {"by": owner}):
                session.add(Accident(record=row.id, attempt=row.attempt, claimed_by=row.claimed_by))
        self.screen.happened(f"{victim} killed with SIGKILL, in the middle of job {slow}", "bold red")

        self._wait(lambda: survivor.is_named(app.jobs.get(slow).worker), f"the takeover of job {slow}")
        seconds = ((app.jobs.get(slow).claimed_at or killed_at) - killed_at).total_seconds()
        taken = f"{survivor} took job {slow} over, {seconds:.1f} s after the kill"
        self.screen.happened(f"{taken} (the lease is {newsroom.LEASE_S:g} s)", "bold green")
        return seconds

    def _published(self) -> int:
        done = "SELECT count(*) FROM rowlock_job WHERE state = 'succeeded' AND key LIKE 'publish:%'"
        with self.engine.connect() as connection:
            return int(connection.execute(sa.text(done)).scalar_one())

    def _wait_for_success(self, record: int) -> None:
        self._wait(lambda: app.jobs.get(record).state == "succeeded", f"job {record} to succeed")

    def _wait(self, fact: Callable[[], bool], what: str) -> None:
        """Poll until `fact` returns True. Raises DemoError if it takes too long, or if a worker ends by itself."""
        while not fact():
            if gone := [worker for worker in self.workers if worker.ended_by_itself]:
                raise DemoError(f"Worker {gone[0]} exited unexpectedly. See its log, {gone[0].log}.")
            if self.screen.seconds > LONGEST_S:
                raise DemoError(
                    f"The demo waited {LONGEST_S:g} s for {what}, and gave up. See the logs in {self.home}."
                )
            time.sleep(POLL_S)


def _submit(
    session: Session, story: Story, trouble: str | None = None, embargo: datetime | None = None, key: str | None = None
) -> int:
    """Write an article and the job that publishes it, in the session's transaction. Return the record's id."""
    article = Article(slug=story.slug, title=story.title, source=story.source, body=story.body, trouble=trouble)
    session.add(article)
    session.flush()
    headers = None if embargo is None else {"embargo": embargo.isoformat()}
    key = key or f"publish:{article.id}"
    return newsroom.publish.using(session, key=key, run_at=embargo, headers=headers).enqueue(Publish(article.id)).id
