"""Debounce keeps its guarantees with eight enqueuers, rollbacks, retries and killed workers (E10)."""

import json
import random
import threading
import time
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from typing import Any

import sqlalchemy as sa

from rowlock.errors import DatabaseBusy, TransactionConflict
from rowlock.store import schema
from support.story import mostly_slow
from support.waiting import in_threads, wait_until

SOURCE = """
import random

@jobs.job(name="reindex", max_attempts=50, timeout=30, backoff=0.02)
def reindex(ctx: Context, version: int) -> Dead | None:
    note(f"{ctx.key} {version}", ctx)
    time.sleep(random.random() * 0.1)
    if random.random() < 0.2:
        raise ConnectionError
    return Dead("no") if random.random() < 0.1 else None
"""
SETTINGS = {"lease_ms": 1_000, "poll_ms": 20, "workers": 4}
DOCS = sa.Table("docs", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("version", sa.Integer))
KEYS = (1, 2, 3)


def read(engine: sa.Engine, table: sa.Table) -> list[Any]:
    with engine.connect() as conn:
        return list(conn.execute(sa.select(table).order_by(table.c.id)))


# contract: E10
@mostly_slow("postgresql")
def test_the_last_committed_call_runs_and_runs_never_overlap(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE, job=SETTINGS)
    reindex = kit.module.reindex.using(debounce=0.05, debounce_max=0.2)
    with engine.begin() as conn:
        DOCS.create(conn)
        conn.execute(DOCS.insert(), [{"id": key, "version": 0} for key in KEYS])
    workers, done = [kit.start() for _ in range(3)], threading.Event()

    def edit() -> None:
        while not done.wait(random.random() * 0.2):
            key, commits = random.choice(KEYS), random.random() < 0.7
            with suppress(DatabaseBusy, TransactionConflict, sa.exc.OperationalError), engine.connect() as conn:
                conn.execute(DOCS.update().where(DOCS.c.id == key).values(version=DOCS.c.version + 1))
                version = conn.scalar(sa.select(DOCS.c.version).where(DOCS.c.id == key))
                reindex.using(conn, key=key).enqueue(version if commits else -1)
                time.sleep(random.random() * 0.02)
                if commits:
                    conn.commit()

    def kill() -> None:
        try:
            for round_ in range(1, 7):
                wait_until(lambda round_=round_: len(kit.effects()) >= 10 * round_, 60, kit.story)
                workers.pop(0).kill()
                workers.append(kit.start())
        finally:
            done.set()

    in_threads(kill, *[edit] * 8, timeout=180)
    wait_until(
        lambda: not read(engine, schema.debounce) and all(job.finished_at for job in read(engine, schema.job)),
        60,
        kit.story,
    )
    for doc in read(engine, DOCS):
        jobs = [job for job in read(engine, schema.job) if job.key == str(doc.id)]
        versions = [json.loads(job.payload)["version"] for job in jobs]
        assert versions == sorted(set(versions) - {-1})
        assert versions[-1] == doc.version
        assert kit.effects(f"{doc.id} {doc.version}")
        for earlier, later in pairwise(jobs):
            assert min(each.at for each in kit.effects(record=later.id)) >= earlier.finished_at.timestamp()


# contract: E10
@mostly_slow("mariadb")
def test_continuous_debounced_calls_do_not_starve_the_job(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit('@jobs.job(max_attempts=9, timeout=30)\ndef reindex(ctx: Context): note("run", ctx)', job=SETTINGS)
    reindex, done = kit.module.reindex.using(key="doc", debounce=0.5, debounce_max=0.5), threading.Event()
    kit.start().ready()

    def in_transactions() -> None:
        while not done.is_set():
            with suppress(DatabaseBusy, TransactionConflict), engine.begin() as conn:
                reindex.using(conn).enqueue()
                time.sleep(0 if engine.name == "sqlite" else 0.05)
            time.sleep(0.05 if engine.name == "sqlite" else 0)

    def alone() -> None:
        while not done.wait(0.05 if engine.name == "sqlite" else 0):
            with suppress(DatabaseBusy):
                reindex.enqueue()

    def watch() -> None:
        try:
            kit.wait_for("run", 4, 60)
        finally:
            done.set()

    in_threads(watch, *[in_transactions, alone] * 4, timeout=120)
    first = read(engine, schema.job)[0]
    assert first.run_at - first.created_at <= timedelta(seconds=0.5)
