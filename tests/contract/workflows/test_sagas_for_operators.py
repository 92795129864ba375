"""The dashboard and the commands show how far a saga is, and offer only what works (U18)."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rowlock import Context, Dead, Signal
from rowlock.cli.attempt_log import AttemptLog
from support.cli import commands
from support.shop import Shop, only_logic, open_shop
from support.visitor import Visitor, by_name

shop = pytest.fixture(open_shop)
paid = Signal[bool]("paid")  # the page has a form only if a signal is declared
OFFERED = {
    "asleep": {"run_now", "cancel", "update", "signal"},
    "halted": {"replay", "compensate"},
    "blocked": {"replay", "compensate"},
    "shipping": {"run_now", "update", "signal"},
    "unshipped": {"replay"},
    "compensating": set[str](),
    "late refund": {"run_now", "update"},
    "stuck": {"replay"},
    "dead refund": {"replay"},
    "undone": {"purge"},
    "cancelled": set[str](),
    "plain": {"replay", "purge"},
}


@pytest.fixture
def ids(shop: Shop, caplog: pytest.LogCaptureFixture) -> dict[str, int]:
    """A job in each of the situations in `OFFERED`."""
    shop.t.app.on("settled")(AttemptLog())
    caplog.set_level("INFO", "rowlock")

    @shop.job(max_attempts=1)
    def undo(how: str) -> None:
        if how == "stuck":
            raise OSError

    @shop.job(max_attempts=1)
    def order(ctx: Context, how: str) -> None:
        ctx.add_compensation("refund", undo.using(delay="1d" if how == "compensating" else 0).prepare(how))
        ctx.step("charge", str)
        if how in {"shipping", "unshipped"}:
            ctx.point_of_no_return()
        if how in {"halted", "blocked", "unshipped"}:
            raise OSError
        if how in {"asleep", "cancelled", "shipping"}:
            ctx.sleep("rest", "1d")
        raise Dead("sold out")

    ids = {how: order.using(key=how).enqueue(how).id for how in OFFERED if "refund" not in how and how != "plain"}
    ids["plain"] = undo.enqueue("stuck").id
    shop.t.drain()
    shop.t.jobs.cancel(ids["cancelled"])
    shop.t.drain()
    shop.execute(
        f"UPDATE rowlock_job SET state = 'blocked', error_category = 'corrupt_payload' WHERE id = {ids['blocked']}"
    )
    refunds = {"late refund": "compensating", "dead refund": "stuck"}
    return ids | {name: shop.t.steps(ids[saga])["refund"].job_id for name, saga in refunds.items()}


@pytest.fixture
def ada(shop: Shop) -> Visitor:
    return Visitor(shop.t.app.dashboard(authorize=by_name))


@pytest.fixture
def cli(
    shop: Shop, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Any]:
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: shop.t.app)
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: shop.t.app)
    with commands(capsys, tmp_path) as run:
        yield run


def offered(ada: Visitor, path: str) -> set[str]:
    found = re.findall(r'action(?:=|" value=")(\w+)|/(update)"|name="(signal)"', ada.get(path).text)
    return set(map("".join, found))


@only_logic
def test_a_saga_is_shown_as_compensating(
    ids: dict[str, int], ada: Visitor, cli: Any, caplog: pytest.LogCaptureFixture
) -> None:  # contract: U18
    id = ids["compensating"]
    logged = [each.getMessage() for each in caplog.get_records("setup")]
    assert [each for each in logged if f"job {id} " in each and each.endswith("the job is compensating")]
    assert re.search(rf"^{id} +compensating", cli("jobs", "list").out, re.MULTILINE)
    assert f"job {id} is compensating" in cli("jobs", "show", str(id)).out
    assert f"job {ids['asleep']} is waiting" in cli("jobs", "show", str(ids["asleep"])).out
    assert f"job {ids['dead refund']}: dead" in cli("jobs", "show", str(ids["stuck"])).out
    for path in ("/jobs", "/jobs?state=waiting", f"/jobs/{id}"):
        assert ada.get(path).text.count('class="tag compensating"') == 1

    for saga, refund in (("compensating", "late refund"), ("stuck", "dead refund")):
        page = ada.get(f"/jobs/{ids[saga]}").text
        assert (page.count("<rect x="), f'href="/jobs/{ids[refund]}"' in page) == (2, True)
    assert "refund failed" in ada.text(f"/jobs/{ids['stuck']}")
    assert ada.get(f"/jobs/{ids['halted']}").text.count("<rect x=") == 1
    for words in ("refund outstanding", "1 outstanding compensation"):
        assert words in ada.text(f"/jobs/{ids['halted']}")


@only_logic
def test_a_page_offers_what_works(shop: Shop, ids: dict[str, int], ada: Visitor) -> None:  # contract: U18
    assert {name: offered(ada, f"/jobs/{id}") for name, id in ids.items()} == OFFERED
    for name, id in ids.items():
        state, works = shop.t.jobs.get(id).state, {each.replace("compensate", "cancel") for each in OFFERED[name]}
        for action in ("replay", "purge", "cancel", "run_now"):
            by_state = {"state": state} if action == "cancel" and state != "cancelled" else {}
            result = getattr(shop.t.jobs, action)(ids=[id], dry_run=True, **by_state)
            assert result.count == (action in works), (name, action)
    assert offered(ada, "/jobs?state=dead") == {"replay", "compensate", "purge"}
    assert offered(ada, "/jobs?state=dead&job=undo") == {"replay", "purge"}
    assert offered(ada, "/jobs?state=cancelled") == set()
    assert "compensate" in offered(ada, "/failures")


@pytest.mark.sql
@pytest.mark.parametrize("max_dry_run", [0, 1_000])
def test_a_preview_counts_only_what_will_change(
    shop: Shop, ids: dict[str, int], ada: Visitor, monkeypatch: pytest.MonkeyPatch, max_dry_run: int
) -> None:  # contract: U18
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_DRY_RUN_JOBS", max_dry_run)
    for action, state, heading in [
        ("replay", "dead", "Replay 5 jobs?" if max_dry_run else "Replay up to 5 jobs?"),
        ("replay", "cancelled", "Nothing to change"),
        ("purge", "dead", "Purge 2 jobs?"),
        ("cancel", "pending", "Cancel 1 job?"),
        ("run_now", "waiting", "Run 2 jobs now?"),
        ("compensate", "blocked", "Compensate 1 job?"),
        ("compensate", "dead", "Compensate 1 job?"),
    ]:
        page = ada.get(f"/change?action={action}&state={state}").text
        assert heading in page, (action, state)

    [previewed] = re.findall(r'name="previewed" value="([^"]*)"', page)
    assert "1 job will compensate" in ada.text_after(
        ada.post("/change", action=action, state=state, previewed=previewed)
    )
    shop.t.drain()
    job = shop.t.jobs.get(ids["halted"])
    assert (job.state, job.compensation) == ("cancelled", "done")


@pytest.mark.sql
@pytest.mark.usefixtures("ids")
def test_a_bulk_command_says_how_many_jobs_it_skips(cli: Any) -> None:  # contract: U18
    for command, skipped in [
        ("cancel --state pending --dry-run", ["2"]),
        ("replay --restart --state dead --dry-run", ["3"]),
        ("replay --state dead --dry-run", []),
        ("purge --state dead --key undone --dry-run", []),
        ("purge --state dead --yes", ["4"]),
        ("purge --state dead --yes --force", []),
    ]:
        assert re.findall(r"Skipping (\d+)", cli("jobs", *command.split()).err) == skipped, command


@only_logic
@pytest.mark.parametrize("by", ["page", "command"])
def test_an_operator_forces_a_replay(shop: Shop, ada: Visitor, cli: Any, by: str) -> None:  # contract: U5, U18
    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.step("ship", shop.fail if shop.broken else shop.note, "ship")
        finally:
            ctx.step("alert", shop.note, "alert")

    shop.broken.add(0)
    shop.run(id := order.enqueue().id)
    shop.broken.clear()
    if by == "command":
        assert "before step 'alert'" in " ".join(cli("jobs", "explain", str(id)).out.split())
        cli("jobs", "replay", "--force", str(id))
    else:
        assert "before step 'alert'" in ada.text(f"/jobs/{id}")
        assert "replay_forced" in offered(ada, f"/jobs/{id}") - offered(ada, "/jobs?state=dead")
        page = ada.get(f"/change?action=replay_forced&id={id}&state=dead").text
        [previewed] = re.findall(r'name="previewed" value="([^"]*)"', page)
        ada.post("/change", action="replay_forced", state="dead", previewed=previewed)
    assert (shop.run(id), shop.calls) == ("succeeded", ["ship", "alert", "ship"])
    assert [each.detail.get("force") for each in shop.t.app.audit.list().items] == [True]


@only_logic
def test_an_operator_overrules_a_check_on_the_page(shop: Shop, ada: Visitor) -> None:  # contract: U32
    @shop.job()
    def offers(ctx: Context) -> None:
        ctx.step("offer:0", shop.calls.append, 15 if shop.calls else 10)
        ctx.sleep("decide", 60)

    id = offers.enqueue().id
    assert shop.run(id, rounds=2) == "dead"
    assert "check has stopped it" in ada.text(f"/jobs/{id}")
    assert "replay_forced" in offered(ada, f"/jobs/{id}")
    page = ada.get(f"/change?action=replay_forced&id={id}&state=dead").text
    assert "overrule" in page
    [previewed] = re.findall(r'name="previewed" value="([^"]*)"', page)
    ada.post("/change", action="replay_forced", state="dead", previewed=previewed)
    assert (shop.run(id), shop.calls) == ("succeeded", [10])


@only_logic
def test_a_failed_step_ends_before_the_compensations_begin(shop: Shop, ada: Visitor) -> None:  # contract: U18
    def ship() -> None:
        raise Dead("sold out")

    @shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", shop.day.using(delay="1d").prepare(1))
        ctx.step("ship", ship)

    path = f"/jobs/{order.enqueue().id}"
    shop.t.drain()
    shop.t.advance(hours=1)
    assert re.search("ship failed .* refund under way", ada.text(path))
    assert [round(float(each)) for each in re.findall(r'%" width="([0-9.]+)%"', ada.get(path).text)] == [1, 100]


@only_logic
def test_steps_with_one_name_dont_hide_each_other(shop: Shop, ada: Visitor) -> None:  # contract: U18
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.step("charge", str)
        for name in ("charge", "refund"):
            ctx.add_compensation(name, shop.day.prepare(1))
            ctx.drop_compensation(name)
        ctx.patched("refund")

    id = order.enqueue().id
    shop.t.drain()
    assert {name: step.kind for name, step in shop.t.steps(id).items()} == {
        "charge": "step",
        "compensation:charge": "compensation",
        "drop:charge": "drop",
        "refund": "compensation",
        "drop:refund": "drop",
        "patch:refund": "patch",
    }
    assert "refund dropped" in ada.text(f"/jobs/{id}")
    assert ada.get(f"/jobs/{id}").text.count("<rect x=") == 1


@only_logic
def test_a_bulk_cancel_counts_the_sagas_past_their_point(
    ids: dict[str, int], ada: Visitor, cli: Any
) -> None:  # contract: O4
    for query in ("action=cancel&state=pending", "action=compensate&state=dead"):
        assert "Left out: 1 job past the point" in ada.text(f"/change?{query}")
    assert "Left out: 1 job past the point" in cli("jobs", "cancel", "--key", "shipping").out
    assert '"refused": 1' in cli("jobs", "cancel", "--state", "dead", "--yes", "--json").out
    assert "point of no return" in cli("jobs", "explain", str(ids["unshipped"])).out


@pytest.mark.usefixtures("ids")
def test_the_menu_counts_no_compensated_saga(shop: Shop, ada: Visitor) -> None:  # contract: U18
    assert sum(each.count for each in shop.t.jobs.counts() if each.state in {"dead", "blocked"}) == 7
    for path in ("/", "/failures", "/queues", "/jobs", "/workflows"):
        assert "Failures 6" in ada.text(path), path
    assert "1 compensated" in ada.text("/failures")


@only_logic
def test_a_wait_that_is_over_invites_nothing(shop: Shop, ada: Visitor) -> None:  # contract: U18
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", shop.day.prepare(1))
        ctx.wait_signal("deposit", paid, timeout="1d")
        ctx.wait_signal("rest", paid, timeout=1)

    shop.run(id := order.enqueue().id)
    assert "Send paid" in ada.text(f"/jobs/{id}").partition("in advance")[0]
    order.signal(paid, True, id=id)  # a second click would answer the next wait
    assert "Send paid" not in ada.text(f"/jobs/{id}").partition("in advance")[0]
    assert shop.run(id, 3) == "dead"
    assert "rest timed out" in ada.text(f"/jobs/{id}")


@pytest.mark.sql
def test_a_workflows_batches_promise_no_callback(
    shop: Shop, ids: dict[str, int], ada: Visitor, cli: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U18
    monkeypatch.setattr("rowlock.cli.batches.load_app_for_id", lambda *_: shop.t.app)

    @shop.job()
    def pack() -> None: ...

    @shop.job()
    def parcel(ctx: Context) -> None:
        ctx.children("items", [pack.prepare()])

    def check(batch: int | None, parent: int, compensation: str | None, words: str) -> None:
        assert batch is not None
        status = shop.t.app.batches.get(batch)
        assert (status.parent_id, status.compensation) == (parent, compensation)
        assert f'href="/jobs/{parent}"' in ada.get(f"/batches/{batch}").text
        listed = re.findall(rf"Batch {batch} (.*?) job (\d+) ", ada.text("/batches"))
        assert listed == ([] if compensation else [(words, str(parent))])
        for shown in (ada.text(f"/batches/{batch}"), cli("batches", "show", str(batch)).out):
            assert re.search(rf"atch {batch},? {words} job {parent} \(", shown)
            assert not re.search(r"\bthen\b|enqueue", shown)

    parent = parcel.enqueue().id
    shop.t.drain()
    check(shop.t.steps(parent)["items"].batch_id, parent, None, "started by")
    for saga in ("compensating", "stuck", "undone"):
        check(shop.t.steps(ids[saga])["refund"].batch_id, ids[saga], "refund", "compensation 'refund' of")
    batch = shop.t.steps(ids["undone"])["refund"].batch_id
    shop.t.jobs.replay(ids["undone"], restart=True)  # which deletes its steps
    check(batch, ids["undone"], None, "started by")


@pytest.mark.sql
def test_each_of_several_ids_is_cancelled_as_if_it_were_alone(
    shop: Shop, ids: dict[str, int], cli: Any
) -> None:  # contract: U18, O2
    result = cli("jobs", "cancel", *(str(ids[how]) for how in ("asleep", "halted", "shipping")), "--yes", "--json")
    assert (result.code, result.json["count"], result.json["skipped_ids"]) == (1, 2, [ids["shipping"]])
    assert "point of no return" in result.err
    shop.t.drain()
    assert [shop.t.jobs.get(ids[how]).compensation for how in ("asleep", "halted")] == ["done", "done"]
