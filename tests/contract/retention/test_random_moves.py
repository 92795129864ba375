"""Random tables move into random archives, with interruptions, edits and restores (N7).

The checks know nothing of Rowlock's code. They only read both tables before and after each sweep.
ROWLOCK_TEST_SEED chooses other cases.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from rowlock import App, Archive, Lifecycle
from rowlock.errors import DatabaseUnavailable
from rowlock.testing import TestApp
from support.rows import NOW, insert, text_type
from support.zones import engine_in

FIRST_SEED = int(os.environ.get("ROWLOCK_TEST_SEED", "0"))
CUTOFF = NOW.replace(tzinfo=None) - timedelta(days=30)
MICROS = sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
DATA = {"body": sa.Text, "paid": sa.Numeric(9, 2), "extra": sa.JSON, "raw": sa.LargeBinary, "ref": sa.Uuid}
Row = dict[str, Any]


class Tables:
    """One or two random tables, and their archive."""

    def __init__(self, random: Random, source: sa.Engine, target: sa.Engine) -> None:
        self.random = random
        self.source = source
        self.target = target
        self.id_type = random.choice(["number", "text", "uuid"])
        self.key = random.choice([["id"], ["id"], ["id", "part"], ["id", "created_at"]])
        self.ignores_case = random.random() < 0.4
        self.lives = [self._create(f"live{n}", source, self.key) for n in range(random.choice([1, 1, 2]))]
        extras = [sa.Column("note", sa.String(5), default="old")] if random.random() < 0.25 else []
        self.old = self._create("archived", target, random.choice([self.key, []]), *extras)

    def _create(self, name: str, engine: sa.Engine, key: list[str], *extras: sa.Column[Any]) -> sa.Table:
        text = text_type(engine, ignores_case=name == "archived" and self.ignores_case)
        id_type = {"number": sa.Integer, "text": text, "uuid": sa.Uuid}[self.id_type]
        types = {"id": id_type, "part": text, "created_at": MICROS, **DATA}
        columns = [sa.Column(each, types[each], primary_key=each in key, autoincrement=False) for each in types]
        table = sa.Table(name, sa.MetaData(), *columns, *extras)
        table.drop(engine, checkfirst=True)
        table.create(engine)
        return table

    def draw_row(self) -> Row:
        """Return a row with one of a few keys, so that keys are often reused."""
        random = self.random
        number = random.randrange(8)
        ids = {"number": number, "text": "aAbBcCdD"[number], "uuid": UUID(int=number << 100, version=4)}
        created_at = CUTOFF - timedelta(days=random.choice([-1, 1, 1, 2]), microseconds=random.choice([0, 0, 7]))
        return {"id": ids[self.id_type], "part": random.choice("aAb"), "created_at": created_at, **self.draw_data()}

    def draw_data(self) -> Row:
        random = self.random
        return {
            "body": random.choice(["ä'", "", None, "x", "x "]),
            "paid": Decimal(random.randrange(999)) / 100,
            "extra": {"b": random.choice([0, 1, True, None]), "a": "ü"},
            "raw": random.randbytes(3),
            "ref": UUID(int=random.getrandbits(120), version=4),
        }

    def live_rows(self) -> list[Row]:
        return [row for table in self.lives for row in self._read(self.source, table)]

    def archived_rows(self) -> list[Row]:
        return self._read(self.target, self.old)

    def _read(self, engine: sa.Engine, table: sa.Table) -> list[Row]:
        with engine.connect() as conn:
            rows = conn.execute(sa.select(*(table.c[name] for name in ("id", "part", "created_at", *DATA))))
            return sorted((row._asdict() for row in rows), key=as_text)

    def key_of(self, row: Row) -> list[str]:
        return [str(row[name]).lower() if self.ignores_case else str(row[name]) for name in self.key]

    def act_as_users(self) -> None:
        """Insert new rows, edit some, and bring back archived ones, as a restore or a late event would."""
        random = self.random
        live = random.choice(self.lives)
        one_change = dict([random.choice(list(self.draw_data().items()))])
        returning = [row | random.choice([{}, one_change]) for row in self.archived_rows() if random.random() < 0.3]
        writes = [(self.source, live, row) for row in [*returning, *(self.draw_row() for _ in range(4))]]
        if random.random() < 0.3:
            writes.append((self.target, self.old, self.draw_row()))
        for engine, table, row in writes:
            with suppress(sa.exc.IntegrityError):
                insert(engine, table, [row])
        with self.source.begin() as conn:
            conn.execute(live.update().where(live.c.id == self.draw_row()["id"]).values(one_change))


def as_text(row: Row) -> str:
    return repr(row | {"extra": sorted(row["extra"].items())})


class Died(Exception):
    pass


@contextmanager
def interrupted(steps: int) -> Iterator[None]:
    """Cut off the databases, as if the process had died, this many statements and commits after a move has begun."""
    taken = 0

    def count_step(conn: sa.Connection, _cursor: Any = None, statement: str = "COMMIT", *_: Any) -> None:
        nonlocal taken
        if (taken or "FROM archived" in statement) and not statement.startswith(("SET", "ROLLBACK")):
            taken += 1
            if taken > steps:
                conn.connection.rollback()
                raise Died

    for event in ("before_cursor_execute", "commit"):
        sa.event.listen(sa.Engine, event, count_step)
    try:
        with suppress(Died, DatabaseUnavailable):  # the latter if a cleanup meets the closed connection
            yield
    finally:
        for event in ("before_cursor_execute", "commit"):
            sa.event.remove(sa.Engine, event, count_step)


@contextmanager
def checked(tables: Tables) -> Iterator[None]:
    """Check what must hold after each sweep, even an interrupted one."""
    young = {as_text(row) for row in tables.live_rows() if row["created_at"] > CUTOFF}
    live_before = Counter(map(as_text, tables.live_rows()))
    archived_before = Counter(map(as_text, tables.archived_rows()))
    yield
    live = Counter(map(as_text, tables.live_rows()))
    archived = Counter(map(as_text, tables.archived_rows()))
    assert not archived_before - archived, "an archived row has changed"
    assert set(live_before) <= {*live, *archived}, "a row is lost"
    assert all(count <= max(1, archived_before[row]) for row, count in archived.items()), "a row is doubled"
    assert all(row in live and archived[row] == archived_before[row] for row in young), "a row has moved early"


def run_case(seed: int, pairs: list[tuple[sa.Engine, sa.Engine]]) -> int:
    """Check one case. Return how many copies its interruptions have left behind."""
    print("seed", seed)
    random = Random(seed)
    source, target = random.choice(pairs)
    tables = Tables(random, source, target)
    engines: Any = {"default": source} if source is target else {"default": source, "old": target}
    leftovers = 0
    with closing(App(databases=engines)) as app, TestApp(app, engine=engines, now=NOW) as t:
        for live in tables.lives:
            app.lifecycle(live, Lifecycle("audit", archive=Archive(tables.old, "30d", database=[*engines][-1])))
        for _ in range(4):
            tables.act_as_users()
            earlier = tables.archived_rows()
            with checked(tables), interrupted(random.randrange(12)):
                t.sweep()
            live_rows = tables.live_rows()
            leftovers += sum(row in live_rows and row not in earlier for row in tables.archived_rows())
        with checked(tables):
            errors = t.sweep().errors
    archived = tables.archived_rows()
    for row in tables.live_rows():
        if row["created_at"] < CUTOFF:
            assert errors, "a due row stays without a report"
            rivals = {as_text(each) for each in archived if tables.key_of(each) == tables.key_of(row)}
            assert rivals - {as_text(row)}, "a due row stays without a conflict"
    return leftovers


@pytest.fixture(params=["one database", "two databases"])
def run(request: pytest.FixtureRequest, engine: sa.Engine, tmp_path: Path) -> Iterator[Callable[[range], int]]:
    """Run the cases of some seeds. A second database is a SQLite file, or another name for the server's."""
    own, alias = (engine_in("UTC", engine.url, pooled=True) for _ in range(2))
    file = sa.create_engine(f"sqlite:///{tmp_path / 'other.db'}")
    pairs = [(own, file), (file, own)] if engine.name == "sqlite" else [(own, file), (file, own), (own, alias)]
    if request.param == "one database":
        pairs = [(own, own)]
    yield lambda seeds: sum(run_case(FIRST_SEED + seed, pairs) for seed in seeds)
    for each in (own, alias, file):
        each.dispose()


@pytest.mark.rest
@pytest.mark.sql
@pytest.mark.parametrize("run", ["one database"], indirect=True)
def test_a_few_moves_within_a_database(run: Callable[[range], int]) -> None:  # contract: N7
    run(range(4))


@pytest.mark.rest
@pytest.mark.sql
@pytest.mark.parametrize("run", ["two databases"], indirect=True)
def test_a_few_moves_between_databases(run: Callable[[range], int]) -> None:  # contract: N7
    leftovers = run(range(6))
    assert leftovers > 0, "no interruption came between a copy and its DELETE"


@pytest.mark.slow
@pytest.mark.sql("postgresql", "mariadb", "mysql")
@pytest.mark.timeout(1_800)
def test_many_moves(run: Callable[[range], int]) -> None:  # contract: N7
    run(range(100, 150))
