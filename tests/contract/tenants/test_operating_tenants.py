"""Commands and the dashboard cover all tenant schemas."""

import html
import io
import pickle
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import pytest
import sqlalchemy as sa

from rowlock import Access, App, Every, Lease, QueueTable
from rowlock.admin.schemas.problems import merge_problems
from rowlock.admin.schemas.scope import Scope
from rowlock.admin.schemas.sums import sum_failures
from rowlock.admin.schemas.survey import survey_all
from rowlock.errors import ArgumentError, DatabaseUnavailable
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.store import schema as rowlock_schema
from rowlock.store.admin import audit, limits, pause
from rowlock.store.admin.counts import survey_jobs
from rowlock.testing import TestApp
from rowlock.web import id_list, status_cache
from support.cli import Result, commands
from support.databases import Database
from support.tenants import Shop
from support.visitor import Visitor, by_name

pytestmark = pytest.mark.rest
Cli = Callable[..., Result]
ALL = ["default", "default.acme", "default.globex", "default.hooli"]


@pytest.fixture(autouse=True)
def wait_for_each_diagnosis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_cache, "WAIT_S", 600)
    monkeypatch.setattr(status_cache, "REFRESH_AFTER_S", 600)


@pytest.fixture
def shop() -> Shop:
    return Shop(["acme", "globex", "hooli"])


@pytest.fixture
def t(shop: Shop) -> Iterator[TestApp]:
    """Two jobs are dead in acme, and a newer one in globex."""
    with TestApp(shop.app) as t:
        shop.outage(t, {"acme": [4710, 4711], "globex": [4750]})
        yield t


@pytest.fixture
def cli_of(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[App], Cli]]:
    def cli_of(app: App) -> Cli:
        monkeypatch.setitem(sys.modules, "tenants", SimpleNamespace(app=app))
        monkeypatch.setenv("ROWLOCK_APP", "tenants:app")
        return cli

    with commands(capsys, tmp_path) as cli:
        yield cli_of


@pytest.fixture
def cli(cli_of: Callable[[App], Cli], shop: Shop, t: TestApp) -> Cli:
    return cli_of(shop.app)


@pytest.fixture
def ada(shop: Shop, t: TestApp) -> Visitor:
    return Visitor(shop.app.dashboard(authorize=by_name))


def dead(app: App) -> list[int]:
    return [each.dead for each in app.status().databases]


def paused(app: App) -> list[str]:
    return [name for name in ALL if any(each.paused_at for each in app.queues.list(database=name))]


def declare_limit(app: App, *names: str) -> None:
    app.limit("partner", concurrency=5)
    for name in names:
        app.databases[name].run(limits.declare_limits, app._declared_limits.values())


def type_in(monkeypatch: pytest.MonkeyPatch, answer: str) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(sys, "stdin", Terminal(answer))


def form_of(response: Any) -> dict[str, list[str]]:
    """Return the fields that the page's last form sends."""
    assert response.status_code == 200, response.text
    fields: dict[str, list[str]] = {}
    for name, value in re.findall(r'<input [^>]*name="(\w+)" value="([^"]*)"', response.text.rpartition("<form")[2]):
        fields.setdefault(name, []).append(html.unescape(value))
    return fields


# --- status -------------------------------------------------------------------------------------------------


def test_one_outage_in_several_schemas_is_one_problem(shop: Shop, cli: Cli) -> None:  # contract: V6, O8
    [problem] = [each for each in shop.app.status().problems if each.kind == "dead"]
    assert problem.summary == "3 jobs are dead in 2 schemas: shop.charge (PartnerDown)"
    assert (problem.count, problem.schemas) == (3, ("default.acme", "default.globex"))
    assert shop.app.jobs.get(problem.job_id or 0, database=problem.database).state == "dead"
    out = cli("status").out
    assert "Schemas: default.acme, default.globex" in out
    assert "$ rowlock jobs list --state dead\n" in out
    assert "[default.acme] 2 jobs are dead: " in cli("status", "--schema", "acme").out


def test_the_same_pause_is_one_problem_and_another_queue_is_another(shop: Shop, t: TestApp) -> None:  # contract: V6
    for queue, schema in ("billing", "acme"), ("billing", "hooli"), ("mail", "acme"):
        shop.app.queues.pause(queue, database=schema)
    assert {each.summary: each.command for each in shop.app.status().problems if each.kind == "paused_queue"} == {
        "Queue 'billing' is paused in 2 schemas": ("queues", "resume", "billing", "--all-schemas"),
        "Queue 'mail' is paused": ("queues", "resume", "mail", "--database", "default.acme"),
    }


def test_the_advice_for_a_limit_of_0_resets_no_other_override(shop: Shop, t: TestApp) -> None:  # contract: V6
    declare_limit(shop.app, *ALL)
    for schema, concurrency in ("acme", 0), ("globex", 0), ("hooli", 50):
        shop.app.limits.set("partner", concurrency=concurrency, database=schema)
    [problem] = [each for each in shop.app.status().problems if each.kind == "full_limit"]
    assert problem.command == ("limits", "reset", "partner", "--database", "default.acme")


def test_a_full_limit_hides_no_limit_of_0_in_another_schema() -> None:  # contract: V6
    full = Problem(ProblemKind.FULL_LIMIT, "It is full", "Raise it.", limit="partner", database="default.acme")
    zero = Problem(ProblemKind.FULL_LIMIT, "It is set to 0", "Reset it.", limit="partner", database="default.globex")
    merged = merge_problems([full, zero, replace(zero, database="default.hooli")], [])
    assert [each.summary for each in merged] == ["It is full", "It is set to 0 in 2 schemas"]


# --- commands -----------------------------------------------------------------------------------------------


def test_commands_read_all_schemas(shop: Shop, cli: Cli) -> None:  # contract: V6
    assert re.search(r"^default.globex +1 +dead", cli("jobs", "list", "--search", "order 4750").out, re.MULTILINE)
    assert [each["count"] for each in cli("jobs", "counts", "--json").json] == [3]
    assert [each["count"] for each in cli("jobs", "counts", "--json", "--schema", "acme").json] == [2]
    shop.app.queues.pause("billing", database="hooli", by="ann")
    assert [each["paused_in"] for each in cli("queues", "list", "--json").json] == [["default.hooli"]]
    assert [(each["database"], each["by"]) for each in cli("audit", "--json").json["items"]] == [(ALL[3], "ann")]


@pytest.mark.parametrize("limit", ["1", "2", "3"])
def test_pages_have_each_job_once_newest_first(shop: Shop, t: TestApp, cli: Cli, limit: str) -> None:  # contract: V6
    shop.outage(t, {"acme": [4712], None: [1]})
    seen, after = list[tuple[str, int]](), list[str]()
    for _ in range(5):
        page = cli("jobs", "list", "--json", "--limit", limit, *after).json
        seen += [(each["database"], each["id"]) for each in page["items"]]
        if page["next"] is None:
            break
        after = ["--after", page["next"]]
    assert page["next"] is None
    assert seen == [(ALL[0], 1), (ALL[1], 3), (ALL[2], 1), (ALL[1], 2), (ALL[1], 1)]


def test_a_wrong_cursor_is_refused(cli: Cli, ada: Visitor) -> None:  # contract: V6
    good = cli("jobs", "list", "--json", "--limit", "1").json["next"]
    for wrong in "7", "x" + good, good + ".1", good + "9" * 20, good + "٣", good + "-1":
        assert "isn't a position in this list" in cli("jobs", "list", "--after", wrong).sentence
        assert ada.get(f"/audit?after={wrong}").status_code == 400


def test_a_schedules_command_needs_its_schema(shop: Shop, cli: Cli) -> None:  # contract: V3
    put = "schedules", "put", "daily", "shop.charge", "@daily", "--arguments", '{"order": 7}'
    commands = put, *(("schedules", verb, "daily") for verb in ("show", "run", "pause", "resume", "delete"))
    for command in commands:
        assert "--schema default" in cli(*command).sentence
        assert cli(*command, "--schema", "default").code == 0


def test_show_prints_a_successors_arguments_only_on_request(shop: Shop, t: TestApp, cli: Cli) -> None:  # contract: O8
    charge = shop.charge.using(schema="hooli", key="k")
    show = ("jobs", "show", str(charge.enqueue(1).id), "--schema", "hooli")
    assert "successor_payload" not in cli(*show, "--payload").out
    t._test_databases["default.hooli"].run(
        lambda conn, _db: (
            conn.exec_driver_sql("UPDATE rowlock_job SET max_attempts = 2, attempt = 1, claimed_at = run_at").rowcount
        )
    )
    shop.app.queues.pause("billing", database="hooli")
    charge.using(debounce=5).enqueue(27182)
    t.drain()
    assert "27182" not in cli(*show).out
    assert "27182" in cli(*show, "--payload", "--json").json["successor_payload"]


def test_an_id_needs_its_schema(shop: Shop, cli: Cli, ada: Visitor) -> None:  # contract: V6
    for command in ("jobs", "show"), ("jobs", "explain"), ("jobs", "purge"), ("batches", "show"):
        assert "Each schema has its own ids" in cli(*command, "1").sentence
    assert "Each schema has its own ids" in cli("jobs", "purge", "1", "--all-schemas").sentence
    for response in ada.get("/jobs/1"), ada.get("/batches/1"), ada.post("/change", action="purge", id=1):
        assert (response.status_code, "Choose the schema" in response.text) == (400, True)
    assert cli("jobs", "purge", "1", "--schema", "globex").code == 0
    assert dead(shop.app) == [0, 2, 0, 0]


def test_commands_change_all_schemas_only_when_told_to(shop: Shop, cli: Cli) -> None:  # contract: V6
    declare_limit(shop.app, *ALL[:3])
    replay, pause = ("jobs", "replay", "--state", "dead"), ("queues", "pause", "billing")
    limit = ("limits", "set", "partner", "--concurrency", "0")
    for command in (*replay, "--yes"), pause, limit, ("queues", "resume", "billing"), ("limits", "reset", "partner"):
        assert "--all-schemas" in cli(*command).sentence
        assert "one or the other" in cli(*command, "--all-schemas", "--schema", "acme").sentence
    assert "3 jobs would be replayed (2 in default.acme, 1 in default.globex)" in cli(*replay, "--dry-run").out
    assert (dead(shop.app), paused(shop.app)) == ([0, 2, 1, 0], [])

    assert cli(*replay, "--all-schemas", "--yes", "--limit", "2", "--json").json["schemas"] == {"default.acme": 2}
    assert cli(*replay, "--all-schemas", "--yes", "--json").json["schemas"] == {"default.globex": 1}
    assert "in all 4 schemas: queue 'billing' is paused" in cli(*pause, "--all-schemas").out
    assert (dead(shop.app), paused(shop.app)) == ([0, 0, 0, 0], ALL)
    assert "in 3 of 4 schemas" in cli(*limit, "--all-schemas").out
    assert cli("limits", "reset", "partner", "--schema", "acme").code == 0
    assert [(each["concurrency"], each["schemas"]) for each in cli("limits", "list", "--json").json] == [
        (0, ["default", "default.globex"]),
        (5, ["default.acme"]),
    ]
    assert "has no limit 'typo'" in cli("limits", "reset", "typo", "--all-schemas").sentence


@pytest.mark.main
def test_a_commands_limit_counts_for_all_schemas_together(shop: Shop, t: TestApp, cli: Cli) -> None:  # contract: V6
    shop.outage(t, {"hooli": [4790, 4791]})
    assert cli("jobs", "purge", "--state", "dead", "--all-schemas", "--yes", "--limit", "4").code == 0
    assert dead(shop.app) == [0, 0, 0, 1]


def test_a_commands_question_names_the_schemas(shop: Shop, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: V6
    for answer, left, stopped in ("n\n", [0, 2, 1, 0], []), ("y\n", [0, 0, 0, 0], ALL):
        type_in(monkeypatch, answer * 2)
        assert "2 in default.acme, 1 in default.globex" in cli("jobs", "purge", "--state", "dead").err
        assert ", ".join(ALL) in cli("queues", "pause", "billing").err
        assert (dead(shop.app), paused(shop.app)) == (left, stopped)


# --- the dashboard ------------------------------------------------------------------------------------------


def test_pages_cover_all_schemas_or_say_that_they_dont(shop: Shop, ada: Visitor) -> None:  # contract: V6, D1
    assert "3 jobs are dead in 2 schemas: shop.charge (PartnerDown)" in ada.text("/")
    assert 'href="/in/default.globex/jobs/1"' in ada.get("/jobs?search=order+4750").text
    assert "Dead 3" in ada.text("/jobs")
    assert "Dead 3" in ada.text("/jobs?job=shop.charge&state=due")
    assert ada.text("/failures").count("shop.charge") == 1
    shop.app.queues.pause("billing", database="hooli", by="ann")
    assert "ann default.hooli Pause" in ada.text("/audit")
    for path in "/", "/jobs", "/failures", "/workflows", "/queues", "/limits", "/workers", "/audit":
        assert "only schema" not in ada.text(path)
        assert "only schema default.acme" in ada.text(f"/in/default.acme{path}")
    for path in "/charts", "/batches", "/schedules":
        assert "Failures 3" in ada.text(path)
        assert "only schema default " in ada.text(path)
    assert "No job matches in this schema" in ada.text("/in/default.acme/jobs?search=order+4750")


def test_a_preview_names_the_schemas_and_fixes_the_jobs(
    shop: Shop, t: TestApp, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: V6, D2
    path = "/change?action=purge&state=dead"
    assert "default.acme 2 jobs default.globex 1 job" in ada.text(path)
    form = form_of(ada.get(path))
    shop.outage(t, {"acme": [9], "hooli": [9]})
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 2)
    assert "3 jobs purged" in ada.text_after(ada.post("/change", **form_of(ada.post("/change", **form))))
    assert dead(shop.app) == [0, 1, 0, 1]


def test_a_chosen_job_is_changed_only_in_its_schema(shop: Shop, ada: Visitor) -> None:  # contract: V6, D2
    assert 'name="id" value="default.globex:1"' in ada.get("/jobs?state=dead").text
    done = ada.post("/change", **form_of(ada.get("/change?action=replay&state=dead&chosen=yes&id=default.globex:1")))
    assert (done.headers["location"], dead(shop.app)) == ("/in/default.globex/jobs/1", [0, 2, 0, 0])


def test_prioritize_changes_the_named_schemas(
    shop: Shop, cli: Cli, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: V6, O7
    ids = {name: shop.charge.using(schema=name).enqueue(1).id for name in ("acme", "hooli")}

    def priorities() -> list[int]:
        return [shop.app.jobs.get(id, database=name).priority for name, id in ids.items()]

    command = ("jobs", "prioritize", "--job", "shop.charge")
    assert "--to" in cli(*command, "--all-schemas", "--yes").err
    assert "--all-schemas" in cli(*command, "--to", "1", "--yes").sentence
    assert cli(*command, "--to", "1", "--dry-run", "--json").json["schemas"] == {"default.acme": 1, "default.hooli": 1}
    for answer, expected in ("n\n", [100, 100]), ("y\n", [2, 2]):
        type_in(monkeypatch, answer)
        cli(*command, "--to", "2")
        assert priorities() == expected
    cli("jobs", "prioritize", str(ids["acme"]), "--to", "3", "--schema", "acme")
    question = form_of(ada.get(f"/change?action=prioritize&state=due&chosen=yes&id=default.hooli:{ids['hooli']}"))
    ada.post("/change", **form_of(ada.get(f"/change?{urlencode(question, doseq=True)}")))
    assert priorities() == [3, 0]


@pytest.fixture
def letters(shop: Shop) -> Iterator[App]:
    """The shop also has the queue table `letter`."""
    metadata = sa.MetaData()
    table = sa.Table(
        "letter",
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.Text),
        sa.Column("until", sa.DateTime),
    )

    @shop.app.subscribe(QueueTable(table, id="id", payload="body", lease="until", claim=Lease()))
    def send(body: str) -> None: ...

    with TestApp(shop.app):
        metadata.create_all(shop.app.databases["default"].engine())
        yield shop.app


def pause_rows(app: App) -> list[str]:
    return [name for name in ALL if app.databases[name].run(pause.paused_queues)]


def test_the_dashboard_pauses_a_queue_table_only_in_the_main_schema(letters: App) -> None:  # contract: V6, O5
    ada = Visitor(letters.dashboard(authorize=by_name))
    form = form_of(ada.post("/queues", name="letter", action="pause"))
    assert "Queue letter is paused in schema default." in ada.text_after(ada.post("/queues", **form))
    assert pause_rows(letters) == ["default"]
    form = form_of(ada.post("/queues", name="letter", action="resume", schema="default"))
    assert "Queue letter was resumed in schema default." in ada.text_after(ada.post("/queues", **form))
    assert pause_rows(letters) == []


def test_commands_pause_a_queue_table_only_in_the_main_schema(
    letters: App, cli_of: Callable[[App], Cli]
) -> None:  # contract: V6, O5
    cli = cli_of(letters)
    for option in (), ("--all-schemas",):
        assert cli("queues", "pause", "letter", *option).out == "in schema default: queue 'letter' is paused\n"
        assert pause_rows(letters) == ["default"]
        assert cli("queues", "resume", "letter", *option, "--json").json["changed"]
        assert pause_rows(letters) == []
    assert "only in the main schema" in cli("queues", "pause", "letter", "--schema", "acme").sentence
    with letters.in_schema("acme"), pytest.raises(ArgumentError, match="only in the main schema"):
        letters.queues.pause("letter")
    assert pause_rows(letters) == []


def test_jobs_in_a_queue_with_a_tables_name_are_paused_in_all_schemas(
    letters: App, cli_of: Callable[[App], Cli]
) -> None:  # contract: V6, O5
    @letters.job(queue="letter")
    def print_letter() -> None: ...

    assert "in all 4 schemas" in cli_of(letters)("queues", "pause", "letter", "--all-schemas").out
    assert pause_rows(letters) == ALL


def test_a_tenants_old_pause_of_a_queue_table_is_shown_and_can_be_resumed(
    letters: App, cli_of: Callable[[App], Cli]
) -> None:  # contract: V6, O5
    for name in ALL[1:]:  # as version 0.2 has left them
        row = rowlock_schema.pause.insert().values(queue="letter", paused_at=datetime.now(UTC))
        letters.databases[name].run(lambda conn, _db, row=row: conn.execute(row).rowcount)
    ada = Visitor(letters.dashboard(authorize=by_name))
    assert re.search("letter paused .* in 3 schemas", ada.text("/queues"))
    ada.post("/queues", **form_of(ada.post("/queues", name="letter", action="resume", schema=ALL[1])))
    assert pause_rows(letters) == ALL[2:]
    [problem] = [each for each in letters.status().problems if each.kind == "paused_queue"]
    assert cli_of(letters)(*problem.command).code == 0
    assert pause_rows(letters) == []


def test_pause_and_limits_ask_for_the_schemas(shop: Shop, ada: Visitor) -> None:  # contract: V6, D2
    form = form_of(ada.post("/queues", name="billing", action="pause"))
    assert (form["schema"], paused(shop.app)) == (ALL, [])
    for schemas in [], ["default.acme", "nope"]:
        assert ada.post("/queues", **form | {"schema": schemas}).status_code == 400
    assert paused(shop.app) == []
    assert "paused in 2 of 4 schemas" in ada.text_after(ada.post("/queues", **form | {"schema": ALL[:2]}))
    assert "Queue 'billing' is paused in 2 schemas" in ada.text("/")
    assert "paused in all 4 schemas" in ada.text_after(ada.post("/queues", **form))
    assert "was resumed in schema default.acme" in ada.text_after(
        ada.post("/in/default.acme/queues", name="billing", action="resume")
    )
    assert "Queue 'billing' is paused in 3 schemas" in ada.text("/")  # a change ends the cached diagnosis

    declare_limit(shop.app, *ALL)
    form = form_of(ada.post("/limits", name="partner", action="set", concurrency="0"))
    assert [each.concurrency for each in shop.app.limits.list(database="acme")] == [5]
    assert "changed in all 4 schemas" in ada.text_after(ada.post("/limits", **form))
    assert [each.concurrency for each in shop.app.limits.list(database="acme")] == [0]


@pytest.mark.main
@pytest.mark.parametrize("schemas", [["acme"], ["acme", "default.hooli", "gone"]])
def test_a_user_sees_and_changes_only_their_schemas(shop: Shop, t: TestApp, schemas: list[str]) -> None:
    # contract: V6, D3
    for schema in "globex", "acme", "hooli":
        shop.app.queues.pause("billing", database=schema, by=schema)
    eve = Visitor(shop.app.dashboard(authorize=lambda _: Access("eve", act=True, payloads=True, schemas=schemas)))
    pages = [
        "/",
        "/jobs",
        "/jobs?search=1",
        "/failures",
        "/workflows",
        "/queues",
        "/audit",
        "/change?action=purge&state=dead",
    ]
    for path in (*pages, "/charts", "/batches", "/schedules", "/limits", "/workers"):
        assert not re.search(r"globex|order=4750|3 jobs|/in/default/", eve.get(path).text), path
        assert "Failures 2" in eve.text(path)
    assert [eve.get(f"/in/{name}/").status_code for name in ALL[:3]] == [404, 200, 404]
    forged = [
        eve.post("/change", action="purge", id="default.globex:1"),
        eve.post("/change", action="purge", previewed=id_list.pack({"default.acme": [1], "default.globex": [1]})),
        eve.post("/queues", name="billing", action="resume", confirmed="yes", schema="default.globex"),
        eve.post("/queues", name="billing", action="resume", schema="default.globex"),
        eve.post("/in/default.acme/queues", name="billing", action="unknown"),
        eve.post("/change", action="purge", id="default.acme:1", schema="default.globex"),
        *(
            eve.post(
                "/change", action="purge", previewed=id_list.pack({"default.acme": [1]}), **{name: "default.globex"}
            )
            for name in ("schema", "changed", "skipped")
        ),
    ]
    assert [each.status_code for each in forged] == [400] * len(forged)
    assert (dead(shop.app), paused(shop.app)) == ([0, 2, 1, 0], ALL[1:])


def test_the_list_of_schedules_names_the_schema_even_if_only_one_has_any(shop: Shop, cli: Cli) -> None:  # contract: V6
    with shop.app.in_schema("acme"):
        shop.app.schedules.put("monthly", shop.charge.prepare(7), "@monthly")
    header, row = cli("schedules", "list").out.splitlines()
    assert (header.split()[:2], row.split()[:2]) == (["name", "database"], ["monthly", "default.acme"])
    assert "database" not in cli("schedules", "list", "--schema", "acme").out


def test_a_tenants_user_cant_change_a_declared_schedule(shop: Shop) -> None:  # contract: V6, D3
    @shop.app.job(name="nightly", schedule=Every("1d"))
    def nightly() -> None: ...

    with TestApp(shop.app):
        shop.app.schedules.pause("nightly")  # stores its row
        eve = Visitor(shop.app.dashboard(authorize=lambda _: Access("eve", act=True, schemas=["acme"])))
        for path in "/schedules", "/in/default.acme/schedules":
            for action in "accept", "run", "pause", "forget":
                assert eve.post(path, name="nightly", action=action).status_code == 404, action
        ada = Visitor(shop.app.dashboard(authorize=by_name))
        assert ada.post("/schedules", name="nightly", action="accept").status_code == 303


def test_a_telemetry_database_has_each_schemas_audit(cli_of: Callable[[App], Cli]) -> None:  # contract: V6, D3
    url = {"url": {"env": "UNSET"}}
    app = App(settings={"database": {"default": url | {"schemas": ["acme", "acme2"]}, "telemetry": url}})
    with TestApp(app) as t:
        app.queues.pause("billing", database="acme", by="ann")
        for n in range(51):
            app.queues.pause(f"q{n}", database="acme2", by="bob")
        for name in "acme", "telemetry":
            eve = Visitor(app.dashboard(authorize=lambda _, name=name: Access("eve", schemas=[name])))
            assert ("ann Pause" in eve.text("/audit")) == (name == "acme")
            assert not re.search("acme2|Older", eve.text("/audit") + eve.text("/audit?by=bob"))
        cli = cli_of(app)
        assert [each["by"] for each in cli("audit", "--schema", "acme", "--json").json["items"]] == ["ann"]
        with t.engine("acme2").begin() as conn:
            conn.exec_driver_sql("ALTER TABLE rowlock_job RENAME TO broken")
        first = cli("audit", "--json").json
        [last, _] = cli("audit", "--json", "--after", str(first["next"])).json["items"][::-1]
        assert (len(first["items"]), last["database"]) == (50, "default.acme")


def test_the_audit_of_some_databases_is_selected_by_whole_names(app: App, engine: sa.Engine) -> None:  # contract: V6
    db, names = app.databases["default"], ["a", "a.b", "a.é_", "a.éx"]
    for name in names:
        db.run(audit.write_entry, audit.Action.PAUSE, detail={"database": name}, by=name)
    assert [each.by for each in db.run(audit.list_, databases=["a", "a.é_"]).items] == ["a.é_", "a"]


def test_no_schemas_allow_nothing(shop: Shop, t: TestApp) -> None:  # contract: D3
    assert Visitor(shop.app.dashboard(authorize=lambda _: Access("eve", schemas=[]))).get("/").status_code == 403
    wrong: list[Any] = [None, "acme", [None], 7, False]
    for schemas in wrong:
        with pytest.raises(TypeError, match="list of names"):
            Access("eve", schemas=schemas)


def test_only_an_access_without_schemas_sees_all(shop: Shop, t: TestApp) -> None:  # contract: D3
    def sees_acme(authorize: Callable[[], Access]) -> bool:
        visitor = Visitor(shop.app.dashboard(authorize=lambda _: authorize()))
        return visitor.get("/in/default.acme/jobs").status_code == 200

    tenants_of: dict[str, Any] = {"ann": ["acme"]}
    assert sees_acme(lambda: Access("ann", schemas=tenants_of.get("ann")))
    assert not sees_acme(lambda: Access("eve", schemas=tenants_of.get("eve")))
    assert not sees_acme(lambda: Access("eve", schemas=["*"]))
    assert sees_acme(lambda: replace(Access("root"), act=True))
    assert sees_acme(lambda: pickle.loads(pickle.dumps(Access("root"))))  # as from a cache


def test_the_overview_sends_one_statement_for_each_schema(ada: Visitor, shop: Shop) -> None:  # contract: V6
    ada.text("/")  # the diagnosis is now cached
    statements: list[str] = []
    sa.event.listen(
        shop.app.databases["default.hooli"].engine(), "before_cursor_execute", lambda *a: statements.append(a[2])
    )
    assert "3 jobs are dead" in ada.text("/")
    assert len(statements) == 1


def test_the_survey_agrees_with_the_separate_reads(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: V6
    ids = [ping.using(queue=queue, delay=delay).enqueue().id for queue in ("a", "é") for delay in (0, 0, 0, 600, 600)]
    app.queues.pause("é")
    failed = "attempt = 1, claimed_at = created_at, error_category = 'failed'"
    changes = {
        f"{failed}, state = 'dead', finished_at = run_at, error_class = 'shop.Échec'": (ids[0], ids[5]),
        "state = 'blocked', finished_at = run_at, error_category = 'unknown_job'": (ids[1], 0),
        failed: (ids[3], ids[6]),
    }
    with engine.begin() as conn:
        for change, some in changes.items():
            conn.exec_driver_sql(f"UPDATE rowlock_job SET {change} WHERE id IN {some}")
    queues, failures = survey_all(Scope(app.databases.values()), app)
    assert [each for each, _ in queues] == list(app.queues.list(states=(State.PENDING, State.RUNNING)))
    expected = sum_failures({"default": app.jobs.failures(retrying=True)})
    assert (len(failures), set(failures)) == (3, set(expected))
    states, db = (State.PENDING, State.RUNNING, State.DEAD, State.BLOCKED), app.databases["default"]
    queues, failures = survey_all(Scope([db]), app, states, failures=False)
    assert ([each for each, _ in queues], failures) == (list(app.queues.list(states=states)), [])
    found = db.run(survey_jobs, (State.DEAD, State.BLOCKED, State.RUNNING), (State.PENDING,))
    assert [(each.queue, each.state) for each in found.counts] == [("a", "blocked"), ("a", "dead"), ("é", "dead")]
    assert (list(found.paused), [each.count for each in found.failures]) == (["é"], [2])  # one is due again


def test_a_failure_group_stays_on_the_page_if_its_newest_job_is_purged_meanwhile(
    ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D1
    def purge_first(conn: sa.Connection, *_: object) -> list[object]:
        conn.exec_driver_sql("DELETE FROM rowlock_job WHERE id = (SELECT max(id) FROM rowlock_job)")
        return []

    monkeypatch.setattr("rowlock.admin.schemas.survey.get_many", purge_first)
    assert "Failures 2" in ada.text("/failures")


@pytest.mark.parametrize(("path", "parts"), [("/failures", ["attempt > 0", "attempt = 0"]), ("/queues", [""])])
def test_failures_and_queues_read_each_pending_job_once(ada: Visitor, shop: Shop, path: str, parts: list[str]) -> None:
    # contract: D4
    statements: list[str] = []
    sa.event.listen(
        shop.app.databases["default.hooli"].engine(), "before_cursor_execute", lambda *a: statements.append(a[2])
    )
    assert "Failures 3" in ada.text(path)
    assert re.findall(r"WHERE state = 'pending'(?: AND (attempt . 0))?", "".join(statements)) == parts


# --- a schema that fails --------------------------------------------------------------------------------------


def test_a_change_ends_although_several_schemas_fail(
    shop: Shop, t: TestApp, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: V6, D2
    shop.outage(t, {"hooli": [1, 2]})
    form = form_of(ada.get("/change?action=purge&state=dead"))
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 1)
    for schema in "acme", "globex":
        with t.engine(schema).begin() as conn:
            conn.exec_driver_sql("ALTER TABLE rowlock_job RENAME TO broken")
    for _ in range(3):
        form = form_of(ada.post("/change", **form))
    assert "2 jobs purged. The change failed in default.acme, default.globex." in ada.text_after(
        ada.post("/change", **form)
    )


@pytest.mark.parametrize(
    ("is_down", "calls"), [(True, ["default.a", "default"]), (False, ["default.a", "default", "default.b"])]
)
def test_tenants_dont_each_wait_for_an_unreachable_server(
    monkeypatch: pytest.MonkeyPatch, is_down: bool, calls: list[str]
) -> None:  # contract: V6
    databases, called = Shop(["a", "b"], "postgresql://nowhere/shop").app.databases, list[str]()

    def run(db: Any, *_: object) -> None:
        called.append(db.name)
        if is_down or db.tenant == "a":  # on Citus, one schema's node can be down
            raise DatabaseUnavailable("no answer")

    monkeypatch.setattr(type(databases["default"]), "run", run)
    scope = Scope([databases["default.a"], databases["default.b"]])
    with pytest.raises(DatabaseUnavailable) if is_down else nullcontext():
        scope.read(lambda _conn, _db: None)
    assert called == calls


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V3: SQLite has no schemas")
def test_a_missing_and_a_locked_schema_hide_no_other(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, cli_of: Callable[[App], Cli]
) -> None:  # contract: V6
    missing, locked, good, lost = names = [f"{database.parsed.database}{each}" for each in "abcd"]
    settings = {"database": {"default": {"url": database.url, "schemas": names}}, "job": {"lock_wait_ms": 100}}
    app, is_postgresql = app_factory(settings=settings, max_attempts=1, timeout=30), engine.name == "postgresql"

    @app.job(name="shop.charge")
    def charge() -> None: ...

    ada, cli = Visitor(app.dashboard(authorize=by_name)), cli_of(app)
    with engine.connect() as conn:
        try:
            first, _ = (charge.using(schema=good).enqueue().id for _ in range(2))
            conn.exec_driver_sql(f"DROP TABLE {missing}.rowlock_job, {lost}.rowlock_job")
            conn.commit()
            conn.exec_driver_sql(f"LOCK TABLE {locked}.rowlock_job" + ("" if is_postgresql else " WRITE"))
            overview = ada.text("/")
            assert f"'default.{missing}' needs a migration, and likewise in 1 other schema" in overview
            assert f"'default.{locked}' can't be read Another session has locked" in overview
            page = ada.text("/jobs?search=charge")
            assert f"leaves out what can't be read: default.{missing}, default.{locked}, default.{lost}" in page
            assert f"shop.charge {first} default.{good}" in page
            done = cli("jobs", "cancel", "--job", "shop.charge", "--all-schemas", "--yes", "--json")
            assert (done.code, done.json["schemas"]) == (1, {f"default.{good}": 2})
            assert re.findall(r"default\.(\w+) has failed", done.err) == [missing, locked, lost]
            with app.in_schema(None):
                paused = charge.enqueue().id
                app.queues.pause("default")
                hint = app.jobs.explain(paused).sentence
            assert "queues resume default --database default`" in hint  # the command needs its schema
        finally:
            conn.invalidate()
    with engine.begin() as conn:
        for name in names:
            conn.exec_driver_sql(f"DROP SCHEMA {name}" + (" CASCADE" if is_postgresql else ""))


def test_an_enqueue_by_hand_goes_to_the_named_schema(cli: Cli, shop: Shop, t: TestApp) -> None:
    # contract: O10
    command = ("jobs", "enqueue", "shop.charge", "--arguments", '{"order": 7}')
    assert "--schema" in cli(*command).sentence
    for schema in ("hooli", "default"):
        assert cli(*command, "--schema", schema).out == "job 1 was enqueued\n"
    assert [len(shop.app.audit.list(action="enqueue", database=name).items) for name in ALL] == [1, 0, 0, 1]
    t.drain()
    assert set(shop.charged) == {("hooli", 7), (None, 7)}


def test_a_schedule_by_hand_can_go_to_the_main_schema(cli: Cli, shop: Shop, t: TestApp) -> None:
    # contract: V3
    put = cli(
        "schedules", "put", "nightly", "shop.charge", "@daily", "--arguments", '{"order": 7}', "--schema", "default"
    )
    assert put.code == 0, put.err
    assert [each.database for each in shop.app.schedules.list()] == ["default"]
