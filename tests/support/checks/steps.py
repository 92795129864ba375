"""Checks of docs/guides/write-jobs/steps.md."""

from typing import Any

from rowlock import Snooze
from rowlock.testing import TestApp
from support.checks import printed


def each_unpaid_order_is_charged(page: Any) -> None:
    with TestApp(page.app) as t:
        job = page.collect.enqueue()
        t.drain()
        assert list(t.steps(job.id)) == ["unpaid", "charge:41", "charge:42", "charge:43"]


def a_new_batch_size_skips_and_repeats_no_order(page: Any) -> None:
    send_reminders = page.send_reminders

    def stop_for_a_deploy(orders: tuple[int, ...]) -> None:
        if 43 in orders:
            page.BATCH_SIZE = 1
            page.send_reminders = send_reminders
            raise Snooze(0)
        send_reminders(orders)

    page.send_reminders = stop_for_a_deploy
    with TestApp(page.app) as t:
        page.remind.enqueue()
        assert printed(t.drain) == ["reminding 41 42", "reminding 43"]


def an_answer_counts_on_any_day(page: Any) -> None:
    review = page.review
    page.app.run_burst()
    [job] = page.app.jobs.list(key="expense:7").items
    assert review.result(job.id) is True
    with TestApp(page.app) as t:
        job = review.using(key="expense:7").enqueue(7)
        t.drain()
        t.advance(hours=25)
        t.drain()
        review.using(key="expense:7").signal(page.approval, True)
        t.drain()
        assert review.result(job.id) is True


def both_carriers_are_asked(page: Any) -> None:
    with TestApp(page.app) as t:
        job = page.compare.enqueue()
        t.drain()
        assert page.compare.result(job.id) == ["price of post", "price of courier"]


def the_parent_gets_the_results(page: Any) -> None:
    with TestApp(page.app) as t:
        job = page.pack.enqueue([1, 2])
        t.drain()
        assert page.pack.result(job.id) == ["label 1", "label 2"]


def one_chat_answers_both(page: Any) -> None:
    with TestApp(page.app) as t:
        assert page.send(7, "hello", "first") == page.send(7, "anybody there?", "second")
        assert printed(t.drain) == ["answering hello", "answering anybody there?"]
