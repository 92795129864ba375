"""An archive's `keep` sweeps the whole archive, so it yields to that table's other rules (N4, N7)."""

from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Archive, Lifecycle, QueueTable, Retention, Ttl
from rowlock.errors import DeclarationError
from rowlock.testing import TestApp
from support.rows import NOW, insert, values

pytestmark = pytest.mark.databases("sqlite", reason="N4: no statement decides this")
Rule = Callable[[App], object]


def table(name: str, times: tuple[str, ...] = ("created_at", "ends")) -> sa.Table:
    columns = [sa.Column("id", sa.Integer, primary_key=True), sa.Column("kind", sa.String(9))]
    return sa.Table(name, sa.MetaData(), *columns, *(sa.Column(each, sa.DateTime) for each in times))


MAIL, LOGIN, OLD, COLD = map(table, ("mail", "login", "old", "cold"))
SPAM = Lifecycle("audit", retention=Retention("100d", only_when={"kind": "spam"}))


def archived(source: sa.Table, keep: str | None, **options: Any) -> Rule:
    return lambda app: app.lifecycle(source, Lifecycle("audit", archive=Archive(OLD, "30d", keep, **options)))


def archived_by_ttl(source: sa.Table) -> Rule:
    return lambda app: app.lifecycle(
        source, Lifecycle("audit", ttl=Ttl("ends", "9d"), archive=Archive(OLD, keep="200d"))
    )


def own(lifecycle: Lifecycle) -> Rule:
    return lambda app: app.lifecycle(OLD, lifecycle)


def floor(at_least: str) -> Rule:
    return lambda app: app.retention_floor(OLD, at_least, who="audit", why="it reads them", remedy="keep them")


def declare(*rules: Rule) -> None:
    with closing(App(databases={"default": "sqlite:///a.db", "other": "sqlite:///b.db"})) as app:
        for rule in rules:
            rule(app)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("rule", "words"),
    [
        (archived(LOGIN, "300d"), "'login' has a `keep` of 300 d"),
        (archived(LOGIN, None), "'login' has no `keep`"),
        (archived_by_ttl(LOGIN), "200 d after ends"),
        (own(Lifecycle("record")), "forever"),
        (own(Lifecycle("audit", retention=Retention("200d"))), "for 200 d"),
        (own(Lifecycle("audit", archive=Archive(COLD, "100d"))), "forever"),
        (own(Lifecycle("audit", archive=Archive(COLD, "100d", keep="300d"))), "for 300 d"),
        (floor("201d"), "201 d"),
    ],
)
def test_a_contradiction_is_refused_with_both_rules(rule: Rule, words: str, order: int) -> None:  # contract: N4
    with pytest.raises(DeclarationError, match=words) as refusal:
        declare(*[archived(MAIL, "200d"), rule][::order])
    assert "'mail' has a `keep` of 200 d" in str(refusal.value)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "rules",
    [
        [archived(MAIL, "200d"), archived(LOGIN, "200d"), floor("200d")],
        [archived(MAIL, "200d"), archived(LOGIN, "300d", database="other")],
        [archived(table("mail", ("created_at",)), "200d"), archived_by_ttl(table("login", ("ends",)))],
        [archived(MAIL, "200d"), own(SPAM)],
        [archived(MAIL, None), archived(LOGIN, None), own(Lifecycle("record"))],
        [archived(MAIL, None), own(Lifecycle("audit", archive=Archive(COLD, "1y", keep="10y")))],
    ],
)
def test_rules_that_agree_are_accepted(rules: list[Rule], order: int) -> None:  # contract: N4
    declare(*rules[::order])


def ids_after_a_sweep(app: App, rows: list[tuple[int, str]]) -> list[int]:
    """Archive `MAIL` for 200 days, and sweep an archive with rows of these ages and kinds."""
    archived(MAIL, "200d")(app)
    with TestApp(app, now=NOW) as t:
        for each in (MAIL, OLD):
            each.create(t.engine())
        insert(t.engine(), OLD, [{"created_at": NOW - timedelta(days), "kind": kind} for days, kind in rows])
        assert t.sweep().errors == ()
        return values(t.engine(), OLD.c.id)


def test_a_shorter_lifecycle_deletes_some_rows_early_and_its_guard_also_holds_for_keep(app: App) -> None:
    # contract: N4, N6
    own(SPAM)(app)
    app.retention_guard(OLD)(lambda rows: [row for row in rows if row.kind != "held"])
    assert ids_after_a_sweep(app, [(150, "ham"), (150, "spam"), (250, "ham"), (250, "held")]) == [1, 4]


def test_keep_spares_the_unprocessed_rows_of_a_queue_table(app: App) -> None:  # contract: N4, N11
    @app.subscribe(QueueTable(OLD, id="id", status="kind", claim=AdvisoryLock("old-{id}")))
    def export() -> None: ...

    assert ids_after_a_sweep(app, [(250, "done"), (250, "waiting")]) == [2]
