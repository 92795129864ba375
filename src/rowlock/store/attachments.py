"""Pass the attachments of attempts to the features that store them.

An attempt that has lost its job must not overwrite the data of the next attempt. So it doesn't write directly. It
creates an `Attachment`, and the core checks the token before it calls the feature's `save`. There are two ways:

- With the settlement, as the outcome `AckWith`. It commits together with the success, or not at all. Results use this.
- During the attempt, through `ContextBackend.attach`. The latest one is written once a second by `save_if_current`, so
  a crash can lose it. Progress uses this.
"""

from collections.abc import Iterable, Sequence

from sqlalchemy.engine import Connection

from rowlock.errors import ResultError
from rowlock.store import refused_data
from rowlock.store.dialects.base import fetch
from rowlock.store.feature import Attached, feature_named
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached


def save(conn: Connection, db: SqlContext, attached: Iterable[Attached]) -> None:
    """Save attachments. Raises `ResultError` if the database refuses one of them.

    The caller must have verified their claim tokens in this transaction.
    """
    by_feature: dict[str, list[Attached]] = {}
    for each in attached:
        by_feature.setdefault(each.attachment.feature, []).append(each)
    for name, of_feature in by_feature.items():
        try:
            feature_named(db, name).save(conn, db, of_feature)
        except Exception as error:
            if db.dialect.errors.refuses_data(error):
                raise refused_data.result_error() from None  # the driver's error may quote the value
            raise


def save_if_current(conn: Connection, db: SqlContext, attached: Sequence[Attached]) -> None:
    """Save attachments, except for jobs whose claim token has changed, and those that the database refuses.

    Jobs aren't locked, because that could delay lease renewal. A new claim can therefore race with this write, so the
    feature stores the token and checks it when reading.
    """
    try:
        _save_current(conn, db, attached)
    except ResultError:
        if len(attached) > 1:
            for each in attached:
                save_if_current(conn, db, [each])
        else:
            db.warn_once(
                "The database refused the %s that a running job has reported, so it isn't shown. %s",
                attached[0].attachment.feature,
                refused_data.CAUSE,
            )


def _save_current(conn: Connection, db: SqlContext, attached: Sequence[Attached]) -> None:
    with db.transaction(conn):
        ids = db.dialect.in_ids([each.job_id for each in attached])
        rows = fetch(conn, uncached(f"SELECT id, token FROM rowlock_job WHERE id {ids}"))
        current = {(row.id, row.token) for row in rows}
        in_order = sorted(attached, key=lambda each: each.job_id)  # so that two workers can't deadlock
        save(conn, db, [each for each in in_order if (each.job_id, each.token) in current])


def load(conn: Connection, db: SqlContext, feature: str, job_id: int) -> bytes | None:
    """Return what a feature has stored for a job, undecoded. None if there is nothing."""
    return feature_named(db, feature).load(conn, db, job_id)
