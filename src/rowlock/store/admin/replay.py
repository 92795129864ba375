"""Replay dead, blocked and cancelled jobs, and purge dead and blocked ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from sqlalchemy import func, select
from sqlalchemy.engine import Connection
from typing_extensions import override

from rowlock.model.settlement import State
from rowlock.store import failed_attempts, schema
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Change
from rowlock.store.admin.requeue import ChosenJob, Holders, Requeue, Requeued, due_again
from rowlock.store.admin.runnable import KnownVersions, own_jobs
from rowlock.store.database import Database
from rowlock.store.dialects.base import fetch
from rowlock.store.feature import needed
from rowlock.store.jobs import endings
from rowlock.store.jobs.known_jobs import possibly_unserved
from rowlock.store.types import JobVersion, uncached

DEAD_LETTERS = (State.DEAD, State.BLOCKED)

# The last error stays visible until the job finishes again. The token is kept too: a worker that lost its connection
# while settling uses it to see that its settlement was committed (L1).
_RESET_ATTEMPTS = "attempt = 0, handed_back = 0, suspicion = 0, expires_at = NULL"
_FORGET_CANCEL = "error_category = CASE WHEN state = 'cancelled' THEN NULL ELSE error_category END"
_OUTSTANDING = "it has outstanding compensations. Finish them with a cancel or a replay, or drop them with force."


class RunAgain(Change):
    """The base of the changes that run finished jobs again."""

    def __init__(self, db: Database, versions: KnownVersions) -> None:
        super().__init__(db)
        self._names = {version.job: known.names for version, known in versions.items()}
        self._versions = versions

    @override
    def names(self, row: Any) -> tuple[str, ...]:
        return self._names.get(row.job, (row.job,))

    @override
    def unknown(self, conn: Connection, ids: Sequence[int]) -> int:
        c = schema.job.c
        rows = fetch(
            conn,
            select(c.job, c.fingerprint, func.count().label("n")).where(c.id.in_(ids)).group_by(c.job, c.fingerprint),
        )
        counts: Counter[JobVersion] = Counter()
        for row in rows:  # on SQLite, different stored values can decode to the same version
            if (version := JobVersion(row.job, row.fingerprint)) not in self._versions:
                counts[version] += row.n
        return sum(counts[version] for version in possibly_unserved(conn, self.db, counts, own_jobs(self._versions)))


class Replay(RunAgain):
    """A change that makes dead, blocked or cancelled jobs pending, and resets their attempt counts."""

    action: ClassVar[Action] = Action.REPLAY
    done: ClassVar[str] = "replayed"
    states = (*DEAD_LETTERS, State.CANCELLED)

    def __init__(
        self,
        db: Database,
        versions: KnownVersions,
        *,
        cancelled: bool = True,
        restart: bool = False,
        force: bool = False,
    ) -> None:
        super().__init__(db, versions)
        self._restart = restart
        self.force = force
        if not cancelled:
            self.states = DEAD_LETTERS

    @override
    def why_not(self, row: Any) -> str | None:
        if why := super().why_not(row):
            return why
        if self._restart:
            return _OUTSTANDING if row.may_not_end and not self.force else None
        return "its work has been undone or given up. Use restart to do it anew." if row.is_closed else None

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], held: Holders, *, dry_run: bool) -> Requeued:
        more = f"{due_again(self.db)}, {_RESET_ATTEMPTS}, {_FORGET_CANCEL}"
        made = Requeue(self.db, more, held, dry_run=dry_run).run(conn, rows)
        if made.ids and not dry_run:
            if self.force:
                endings.allow(conn, self.db, made.ids)
            for feature in self.db.features:
                feature.after_replay(conn, self.db, made.ids, restart=self._restart)
        return made


class Purge(Change):
    """A change that deletes dead or blocked jobs."""

    action: ClassVar[Action] = Action.PURGE
    done: ClassVar[str] = "purged"
    states = DEAD_LETTERS
    takes_keys: ClassVar[bool] = False

    def __init__(self, db: Database, *, force: bool = False) -> None:
        super().__init__(db)
        self.force = force

    @override
    def why_not(self, row: Any) -> str | None:
        return super().why_not(row) or (_OUTSTANDING if row.may_not_end and not self.force else None)

    @override
    def refusals(self, conn: Connection, ids: Sequence[int]) -> Mapping[int, str]:
        return {} if self.force else needed(conn, self.db, ids)

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], held: Holders, *, dry_run: bool) -> Requeued:
        ids = [row.id for row in rows]
        if ids and not dry_run:
            dialect = self.db.dialect
            still = dialect.is_still(*DEAD_LETTERS)
            if self.force:
                endings.allow(conn, self.db, ids)
            for feature in self.db.features:
                feature.before_delete(conn, self.db, ids)
            conn.execute(uncached(f"DELETE FROM rowlock_job WHERE id {dialect.in_ids(ids)} AND {still}"))
            failed_attempts.delete_of(conn, self.db, ids)
        return Requeued(ids, {}, {})
