"""A Django process that has run no system checks and no task yet, as under gunicorn or in pytest's first test."""

from pathlib import Path

import pytest

from support.databases import Database, new_name
from support.django_site import Site, all_drivers

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

BILLING = "INSTALLED_APPS = ['rowlock.django', 'billing']; del OPTIONS['TASKS'], ROOT_URLCONF, MIDDLEWARE"


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path, f"sqlite:///{tmp_path}/site.db")


def test_every_public_call_works_as_the_first(site: Site) -> None:  # contract: G1
    site.configure(BILLING)
    site.python("first_calls.py")


def test_declarations_and_enqueues_import_no_other_tasks(site: Site) -> None:  # contract: G1
    site.configure("INSTALLED_APPS += ['billing']")
    site.run("""
        import sys
        from celery import Celery
        from rowlock.celery import attach

        attach(celery := Celery("shop"))
        app.migrate()
        app.schedule("echo", tasks.echo.prepare(), "@daily")
        tasks.third_party.enqueue().refresh()
        celery.task(name="texts")(texts).delay()
        assert "billing.tasks" not in sys.modules

        source = Path("billing/tasks.py").read_text()
        Path("billing/tasks.py").write_text("import only_on_workers")
        celery.send_task("elsewhere")
        Path("billing/tasks.py").write_text(source)
        celery.send_task("billing.tasks.report", (7,))
        [sent] = app.jobs.list(job="billing.tasks.report").items
        assert app.jobs.payload(sent.id) == b'{"user":7}', app.jobs.payload(sent.id)
    """)


def test_a_queue_from_another_module_gets_no_warning(site: Site) -> None:  # contract: G1
    site.configure("INSTALLED_APPS += ['billing']; TASKS['default']['QUEUES'] = []")
    output = site.run("for queue in ('spare', 'typo'): tasks.echo.using(queue_name=queue).prepare()")
    assert "'typo'" in output
    assert "'spare'" not in output


FROZEN = """
import datetime as dt

import freezegun, time_machine
from django.test import TestCase
from django.utils import timezone

NOON = dt.datetime(2031, 3, 1, 12, tzinfo=dt.UTC)

class Tests(TestCase):
    def test_a_frozen(self):
        with {freeze}:
            assert self.run_tasks().finished_at.date() == NOON.date()

    def test_b_afterwards(self):
        self.run_tasks()

    def run_tasks(self):
        from billing.tasks import remind, report
        from rowlock.django import app
        from rowlock.django.testing import advance, drain, enqueued

        now = timezone.now()
        result = report.using(run_after=now + dt.timedelta(minutes=5)).enqueue(7)
        with app.batch(report.using(expires=now + dt.timedelta(days=1)).prepare(8)) as batch:
            remind.using(batch=batch).enqueue(now.date(), now)
        report.using(key="a", debounce=60).enqueue(9)
        app.schedules.put("stored", report.prepare(10), "@yearly")
        app.schedules.run("stored")
        drain(schedules=False)
        advance(hours=2)
        drain()
        result.refresh()
        assert result.task.run_after == now + dt.timedelta(minutes=5)
        assert {{each.return_value for each in enqueued(report)}} >= {{7, 8, 9, 10, now.strftime("%Y-%m-%d %H")}}
        return result
"""


@all_drivers
@pytest.mark.parametrize("freeze", ["freezegun.freeze_time(NOON)", "time_machine.travel(NOON, tick=False)"])
def test_the_first_test_can_freeze_time(
    database: Database, dialect: str, driver: str, freeze: str, tmp_path: Path
) -> None:
    # contract: G4
    site = Site(tmp_path, database.url, driver, BILLING)
    if dialect != "sqlite":
        site.configure(f"DB['TEST'] = {{'NAME': {new_name()!r}}}; DB['OPTIONS'].pop('options', None)")
    (site.folder / "frozen.py").write_text(FROZEN.format(freeze=freeze))
    site.python("-m", "pytest", "--tb=short", "frozen.py")


def test_a_plain_job_is_sent_to_the_options_that_it_inherits(site: Site) -> None:  # contract: G1
    declare = "job = app.job(name='plain')(texts); print(job.max_attempts, job.timeout)"
    for option, value in (("MAX_ATTEMPTS", 7), ("TIMEOUT", "2m")):
        with pytest.raises(pytest.fail.Exception, match=f"{option} in the backend's OPTIONS"):
            site.run(declare)
        site.configure(f"OPTIONS[{option!r}] = {value!r}")
    assert site.run(declare) == "7 0:02:00\n"


def test_a_celery_task_shows_the_error_of_a_hook(site: Site) -> None:  # contract: G1
    (site.folder / "first.py").write_text("""
import celery, rowlock.celery, rowlock.django

rowlock.django.configure(lambda app: app.typo)
rowlock.celery.attach(shop := celery.Celery("shop"))

@shop.task
def invoice(): ...

invoice.delay()
""")
    assert "has no attribute 'typo'" in site.python("first.py", code=1)
