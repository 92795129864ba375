"""What operators see of Celery's tasks: retries, arguments and chords."""

import re

import celery
import pytest
import sqlalchemy as sa
from celery import chord, group
from celery.backends.database.models import ResultModelBase

from rowlock import SafeError, current_context
from rowlock.cli import jobs as jobs_command
from rowlock.errors import EncodeError
from rowlock.store import history
from rowlock.store.admin import counts
from rowlock.testing import TestApp
from support.celery_shop import Shop, shop  # noqa: F401
from support.visitor import EVE, Visitor, by_name
from support.waiting import wait_until

# ruff: noqa: F811
on_sqlite = pytest.mark.databases("sqlite", reason="Y9: this has no SQL of its own")
CARD = "4111222233334444"


@pytest.fixture
def kit(shop: Shop, engine, tmp_path):
    url = f"sqlite:///{tmp_path}/results.db"  # with this backend, chords are checked by jobs
    shop.celery.backend_cls = f"db+{url}"
    ResultModelBase.metadata.create_all(sa.create_engine(url, poolclass=sa.NullPool))
    with TestApp(shop.app, engine=engine, allow_failures=True) as kit:
        yield kit


@pytest.fixture
def ada(shop: Shop, kit):
    return Visitor(shop.app.dashboard(authorize=by_name))


@pytest.mark.core
@pytest.mark.rest
def test_tasks_that_wait_for_a_retry_are_retrying(shop: Shop, kit):
    # contract: Y9
    outcomes = []
    shop.app.on("settled")(lambda event: outcomes.append(event.outcome))

    @shop.task(autoretry_for=(ConnectionError,), default_retry_delay=3600)
    def charge():
        if not charge.request.retries:
            raise ConnectionError

    for _ in range(10):
        charge.delay()
    charge.apply_async(countdown=7200)
    kit.drain()
    status = shop.app.status()
    [problem] = [each for each in status.problems if each.kind == "retrying"]
    assert (problem.summary, problem.needs_attention) == ("10 jobs are failing: charge (ConnectionError)", True)
    assert (status.databases[0].retrying, status.databases[0].scheduled) == (10, 1)
    assert (len(shop.jobs(state="retrying")), len(shop.jobs(state="scheduled"))) == (10, 1)
    assert (len(shop.jobs(search="ConnectionError")), outcomes) == (20, ["retried"] * 10)
    [attempt] = shop.app.jobs.attempts(shop.jobs()[0].id)
    assert (attempt.outcome, attempt.error_class) == ("retried", "ConnectionError")
    kit.advance("61m")
    kit.drain()
    assert [job.error_class for job in shop.jobs(state="succeeded")] == [None] * 10
    assert [job.error_class for job in shop.jobs(state="retried")] == ["ConnectionError"] * 10
    assert not shop.app.jobs.failures(retrying=True)


@pytest.mark.core
@pytest.mark.rest
def test_only_a_try_that_returned_counts_as_succeeded(shop: Shop, kit, ada, monkeypatch):
    # contract: Y9
    @shop.task(bind=True)
    def charge(self):
        if self.request.retries < 3:
            raise self.retry(exc=ConnectionError() if self.request.retries else None, countdown=0)

    charge.delay()
    kit.drain()
    assert [(each.state, each.count) for each in shop.app.jobs.counts()] == [("retried", 3), ("succeeded", 1)]
    assert [len(shop.jobs(state=each)) for each in ("retried", "succeeded")] == [3, 1]
    for address in ("/jobs", "/jobs?queue=celery", "/jobs?search=charge", "/jobs?job=charge&state=succeeded"):
        assert "Succeeded 1 Retried 3" in ada.text(address)
    assert [jobs_command._job_row(job, job.created_at, None)[1] for job in shop.jobs()] == ["retried"] * 3 + [
        "succeeded"
    ]
    monkeypatch.setattr(counts, "EXACT", 1)
    estimates = {each.state: each.count for each in shop.app.jobs.counts() if each.estimated}
    assert estimates["retried"] > estimates["succeeded"]


@on_sqlite
def test_only_a_retry_with_a_cause_is_a_failure_in_the_charts(shop: Shop):
    # contract: Y9
    @shop.task(bind=True)
    def charge(self):
        if self.request.retries < 3:
            raise self.retry(exc=ConnectionError() if self.request.retries else None, countdown=0)

    charge.delay()
    with shop.worker():
        wait_until(lambda: shop.jobs(state="succeeded"))
    settled = shop.app.metrics()["rowlock_settled"]
    assert [settled.value(outcome=each) for each in ("retried", "succeeded", "failed")] == [3, 1, 0]
    [total] = shop.app.databases["default"].run(history.read_totals, history.Period(5, history.MINUTE))
    assert (total.succeeded, total.failed) == (1, 2)


@pytest.mark.core
def test_a_cancel_of_a_running_task_reaches_its_retry(shop: Shop, kit):
    # contract: Y9, O4
    @shop.task(bind=True)
    def charge(self):
        shop.app.jobs.cancel(current_context().id)
        raise self.retry(countdown=3600)

    result = charge.delay()
    kit.drain()
    kit.drain()
    assert [job.state for job in shop.jobs(job="charge")] == ["succeeded", "cancelled"]
    assert result.state == "REVOKED"


@on_sqlite
def test_a_rerun_copies_only_the_last_try(shop: Shop, kit):
    # contract: Y9, O7
    @shop.task(bind=True)
    def charge(self):
        if self.request.retries < 2:
            raise self.retry(countdown=0)

    charge.delay()
    kit.drain()
    assert shop.app.jobs.rerun(job="charge").ids == (shop.jobs()[2].id,)


@on_sqlite
def test_the_dashboard_shows_a_retry_and_leads_to_all_tries(shop: Shop, kit, ada):
    # contract: Y9
    @shop.task(bind=True, max_retries=1)
    def charge(self, order, note):
        raise self.retry(exc=SafeError("the bank is down"), countdown=3600)

    result = charge.delay(7, note="urgent")
    charge.apply_async([8, ""], countdown=9000)
    kit.drain()
    first, _, retry = shop.jobs()
    listed, page = ada.text("/jobs"), ada.text(f"/jobs/{first.id}")
    assert f'charge {first.id} retried SafeError the bank is down 7, note="urgent"' in listed
    assert f'charge {retry.id} retrying SafeError the bank is down 7, note="urgent"' in listed
    assert result.id not in listed
    assert re.search(r"another job retries it .*the bank is down", page)
    assert not re.search("succeeded|Rerun", page)
    assert "It retries an earlier job" in ada.text(f"/jobs/{retry.id}")
    kit.advance("61m")
    kit.drain()
    assert "It failed, and won't run again by itself." in ada.text(f"/jobs/{retry.id}")
    eve = Visitor(shop.app.dashboard(authorize=by_name), EVE)
    [link] = re.findall(r'href="([^"]*)">Show all its tries', eve.get(f"/jobs/{retry.id}").text)
    tries = eve.text(link.replace("&amp;", "&"))
    assert re.findall(r"charge (\d+) [dr]", tries) == [str(retry.id), str(first.id)]
    assert "the bank" not in eve.text(f"/jobs/{first.id}")


@on_sqlite
def test_masked_arguments_are_neither_listed_nor_found(shop: Shop, kit, ada):
    # contract: Y9
    seen = []

    @shop.task(bind=True)
    def charge(self, card):
        seen.append(card)
        if not self.request.retries:
            raise self.retry(countdown=0)

    @shop.task()
    def first(): ...

    masked = charge.si(card=CARD).set(kwargsrepr="{'card': '****'}")
    charge.apply_async([CARD], argsrepr="(<card>,)")
    masked.delay()
    (first.si() | masked.clone()).delay()
    chord([first.si(), first.si()], masked.clone()).delay()
    for _ in range(3):
        assert CARD not in ada.get("/jobs").text
        assert shop.jobs(search=CARD) == []
        kit.advance(2)
        kit.drain()
    assert seen == [CARD] * 8
    assert (ada.text("/jobs").count("'****'"), len(shop.jobs(search="<card>"))) == (6, 2)


@on_sqlite
@pytest.mark.rest
def test_the_status_reports_only_a_chord_that_cant_end(shop: Shop, kit):
    # contract: Y9
    @shop.task()
    def part(): ...

    @shop.task(bind=True)
    def replaced(self):
        return self.replace(later() | part.si())

    def later():
        return part.si().set(countdown=3600)

    def stuck():
        for _ in range(7):
            kit.advance(2)
            kit.drain()
        return [each for each in shop.app.status().problems if each.kind == "stuck_wait"]

    for member in (later(), later() | part.si(), replaced.si()):
        chord([part.si(), member], part.si()).delay()
    assert stuck() == []
    assert not shop.app.jobs.failures(retrying=True)  # a check that finds unfinished members is no failure
    chord([part.si().set(task_id="the-lost"), later()], part.si().set(argsrepr="(hidden)")).delay()
    kit.drain()
    shop.celery.AsyncResult("the-lost").forget()
    [problem] = stuck()
    assert problem.summary == "A chord can't end, because its task the-lost has no result and no job"
    shop.celery.control.revoke(re.findall(r"revoke\('(.*)'\)", problem.advice))
    assert stuck() == []


@on_sqlite
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "place", ["member", "option", "retried", "replaced", "first", "last", "nested", "nested chain", "group"]
)
def test_a_chord_ends_although_a_member_ignores_its_result(shop: Shop, kit, place: str, fails: bool):
    # contract: Y2
    if fails and place.startswith("nested") and celery.VERSION < (5, 7):
        pytest.skip("Celery 5.6 passes no failure on to a chord inside a chain, whatever the results")

    @shop.task()
    def count(*_):
        return 1

    @shop.task(bind=True, ignore_result=place != "option")
    def resize(self):
        if place == "retried" and not self.request.retries:
            raise self.retry(countdown=1)
        if fails:
            raise ValueError
        return 1

    @shop.task(bind=True, ignore_result=True)
    def replaced(self):
        return self.replace(resize.si())

    @shop.task()
    def finish(results):
        return sum(results)

    members = {
        "option": resize.si().set(ignore_result=True),
        "replaced": replaced.si(),
        "first": resize.si() | count.si(),
        "last": count.si() | resize.si(),
        "nested": resize.si() | group(count.si(), count.si()) | count.si(),
        "nested chain": resize.si() | group(count.si(), count.si()) | count.si() | count.si(),
    }
    header = [count.si(), members.get(place, resize.si())]
    result = (group(header) | finish.s() if place == "group" else chord(header, finish.s())).delay()
    for _ in range(5):
        kit.drain()
        kit.advance(2)
    assert (result.state, None if fails else result.result) == (("FAILURE", None) if fails else ("SUCCESS", 2))


@on_sqlite
def test_an_ignored_result_outside_of_a_chords_header_is_not_stored(shop: Shop, kit):
    # contract: Y2
    ran = []

    @shop.task()
    def count(*_):
        return 1

    @shop.task(bind=True, ignore_result=True)
    def quiet(self):
        ran.append(self.request.id)
        return "private"

    for canvas in quiet.si(), group([quiet.si()]), quiet.si() | count.si(), chord([count.si(), count.si()], quiet.si()):
        canvas.delay()
    for _ in range(3):
        kit.drain()
        kit.advance(2)
    assert [shop.celery.AsyncResult(id).state for id in ran] == ["PENDING"] * 4


def test_a_message_can_have_megabytes(shop: Shop, kit):
    # contract: Y1
    sizes = []

    @shop.task()
    def send_mail(attachment):
        sizes.append(len(attachment))

    send_mail.delay("x" * 3_000_000)
    kit.drain()
    assert sizes == [3_000_000]
    with pytest.raises(EncodeError, match="payload_max of 25,165,824"):
        send_mail.delay("x" * 26_000_000)
