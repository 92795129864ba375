"""Django's tasks as workflows that resume: loops over querysets, and enqueues in `atomic()`."""

from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import Site

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

TASKS = """
def pay(note):
    Note.objects.filter(pk=getattr(note, "pk", note)).update(data={"paid": True})

@task
def pay_all(how):
    ctx = rowlock.current_context()
    notes = Note.objects.filter(text=how).order_by("pk")
    unpaid = notes.exclude(data__has_key="paid")
    ids = unpaid.values_list("pk", flat=True)
    if how == "saved list":
        for id in ctx.step("unpaid", lambda: list(ids)):
            ctx.transaction(f"pay:{id}", pay, id)
            ctx.sleep(f"pause:{id}", "1h")
        return
    for number, note in enumerate({"records": unpaid, "ids": ids, "all records": notes}[how]):
        ctx.transaction(f"pay:{number}", pay, note)
        ctx.sleep(f"pause:{number}", "1h")

@task
def pay_out(how):
    ctx = rowlock.current_context()
    ctx.step("charge", list)
    if how == "plain":
        write.enqueue(how)
    with suppress(ConnectionError), transaction.atomic():
        if how == "on commit":
            transaction.on_commit(functools.partial(write.enqueue, how))
        elif how != "plain":
            write.enqueue(how)
        if how == "rolled back once" and not Path("failed").exists():
            Path("failed").touch()
            raise ConnectionError
    ctx.sleep("delivery", "1h")
    ctx.sleep("review", "1h")
"""
SCRIPT = """
def run_all():
    app.run_burst()
    while waiting := app.jobs.list(state="waiting").items:
        for job in waiting:
            app.jobs.run_now(job.id)
        app.run_burst()

def outcome(result):
    job = app.jobs.get(job_id_of(result.id))
    return job.state, job.error_class

loops = ("records", "ids", "all records", "saved list")
Note.objects.bulk_create(Note(text=how) for how in loops for _ in range(3))
results = [tasks.pay_all.enqueue(how) for how in loops]
run_all()
paid = [Note.objects.filter(text=how, data__has_key="paid").count() for how in loops]
assert paid == [1, 1, 3, 3], paid
stopped = ("dead", "rowlock.errors.StepError")
assert list(map(outcome, results)) == [stopped, stopped, ("succeeded", None), ("succeeded", None)]

Note.objects.all().delete()
writes = ["atomic", "on commit", "plain", "rolled back once"]
results = [tasks.pay_out.enqueue(how) for how in writes]
run_all()
assert sorted(texts()) == writes, texts()
assert set(map(outcome, results)) == {("succeeded", None)}
"""


def test_a_resumed_task_skips_no_record_and_repeats_no_enqueue(database: Database, tmp_path: Path) -> None:
    # contract: U27, U28
    site = Site(tmp_path, database.url)
    with (site.folder / "shop/tasks.py").open("a") as file:
        file.write(TASKS)
    site.run(SCRIPT, migrate=True)
