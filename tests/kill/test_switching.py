"""The commands and options of the pages on switching, taken from their tables, under a real worker."""

import re
from pathlib import Path

import pytest

from support.django_site import Site
from support.kill import TESTS
from support.recipes import ROOT, Recipe
from support.zygote import run_python

pytestmark = pytest.mark.databases("sqlite", reason="the subject is the advice of the pages, which use SQLite")

CELERY = "switch/celery-to-jobs.md"
PROCRASTINATE = "switch/from-procrastinate.md"
RQ = "switch/from-rq.md"
OTHERS = "switch/from-arq-and-huey.md"
COUNT = """
@app.job(name="count", max_attempts=1, timeout=60)
def count(label: str) -> None:
    print(label, len(app.jobs.list(state="running").items))

book = app.job(name="book", queue="ledger")(count.handler)
"""
DJANGO_COUNT = """
@task
def count_running():
    Note.objects.create(text=len(app.jobs.list(state="running").items))
"""
IMPORT = """
import asyncio

@app.job(name="import", timeout=60, {options})
async def import_rows() -> None:
    print("started")
    await asyncio.sleep(60)
"""


def advice(page: str, old: str, pattern: str) -> str:
    """Return the first code that matches the pattern and follows `old` in its line."""
    [line] = [each for each in (ROOT / "docs/guides" / page).read_text(encoding="utf-8").splitlines() if old in each]
    return re.findall(f"`({pattern})`", line.partition(old)[2])[0]


def run_burst(recipe: Recipe, command: str) -> None:
    arguments = command.replace("shop:", "page:").split()
    done = run_python("-m", *arguments, "--burst", folder=recipe.folder, PYTHONPATH=str(TESTS))
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("page", "old", "queue"),
    [
        (PROCRASTINATE, "`procrastinate worker`", "default"),
        (RQ, "`rq worker billing", "billing"),
        (OTHERS, "`huey_consumer", "default"),
    ],
)
def test_a_worker_still_runs_one_job_at_a_time(recipe: Recipe, page: str, old: str, queue: str) -> None:
    shop = recipe.load("from-rq.md", COUNT)
    shop.count.using(queue=queue).enqueue_many(8 * ["running"])
    run_burst(recipe, advice(page, old, "rowlock run [^`]+"))
    assert recipe.effects("running") == 8 * ["running 1"]


@pytest.mark.parametrize(("page", "old"), [(CELERY, "`celery -A shop worker`"), (OTHERS, "`arq shop.")])
def test_a_worker_still_leaves_a_queue_to_its_own_worker(recipe: Recipe, page: str, old: str) -> None:
    shop = recipe.load("from-rq.md", COUNT)
    shop.book.enqueue("ledger")
    shop.count.enqueue("mail")
    run_burst(recipe, advice(page, old, "rowlock run [^`]+"))
    assert recipe.effects(("ledger", "mail")) == ["mail 1"]


@pytest.mark.parametrize(
    ("page", "old", "slots"),
    [("set-up/django.md", "like `db_worker`", 1), (OTHERS, "`manage.py qcluster`", 4)],
)
def test_a_django_worker_keeps_its_slots_and_its_queue(tmp_path: Path, page: str, old: str, slots: int) -> None:
    site = Site(tmp_path, f"sqlite:///{tmp_path}/site.db")
    with (site.folder / "shop/tasks.py").open("a") as tasks:
        tasks.write(DJANGO_COUNT)
    enqueue = "[tasks.count_running.using(queue_name=name).enqueue() for name in 8 * ['default', 'mail']]"
    site.run(enqueue, migrate=True)
    site.python(*advice(page, old, "manage.py [^`]+").split(), "--burst")
    site.run(f"assert (len(texts()), max(map(int, texts()))) == (8, {slots}), texts()")


@pytest.mark.parametrize(
    ("page", "old", "state"),
    [
        (PROCRASTINATE, "no retry by default", "dead"),
        (RQ, "no retry by default", "dead"),
        (OTHERS, "no retry by default", "dead"),
        (OTHERS, "| no retries", "dead"),
        (OTHERS, "`max_retries=0`", "pending"),
        (OTHERS, "the ORM broker restarts", "pending"),
    ],
)
def test_a_deploy_restarts_a_job_without_retries_only_where_it_did(
    recipe: Recipe, page: str, old: str, state: str
) -> None:
    Path("config").mkdir()
    Path("config/setting.json").write_text('{"runtime": {"mode": "worker", "shutdown_ms": 1}}')
    shop = recipe.load("from-rq.md", IMPORT.format(options=advice(page, old, "max_attempts=[^`]+")))
    shop.import_rows.enqueue()
    recipe.wait_for("started")
    recipe.stop()
    assert recipe.table.one("import").state == state


@pytest.mark.parametrize(
    ("page", "order"),
    [(CELERY, ["plain", "three"]), (PROCRASTINATE, ["three", "plain"]), (OTHERS, ["three", "plain"])],
)
def test_a_translated_priority_keeps_its_place(recipe: Recipe, page: str, order: list[str]) -> None:
    priority = int(advice(page, "`priority=3`", r"priority=\d+").removeprefix("priority="))
    shop = recipe.load("from-rq.md", COUNT)
    jobs = {"plain": shop.count, "three": shop.count.using(priority=priority)}
    for label in reversed(order):
        jobs[label].enqueue(label)
    run_burst(recipe, "rowlock run page:app --concurrency 1")
    assert recipe.effects(("plain", "three")) == [f"{label} 1" for label in order]
