"""Programs with `lazy import`, `frozendict` and sentinels. Each step is a new process, which has loaded nothing."""

import textwrap
from pathlib import Path

import pytest

from support.zygote import run_python

pytestmark = pytest.mark.rest

APP = """
from rowlock import App, Context, Id, Published, Signal

app = App("sqlite:///jobs.db", max_attempts=1, timeout=30, settings={"runtime": {"mode": "worker"}})
"""
DJANGO = """
import django, django.conf, django.core.management

options = frozendict(IMPORTS=["tasks"], SETTINGS=frozendict(job=frozendict(workers=1)))
django.conf.settings.configure(
    SECRET_KEY="test",
    INSTALLED_APPS=["rowlock.django"],
    TASKS={"default": frozendict(BACKEND="rowlock.django.Backend", OPTIONS=options)},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}},
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from rowlock.django import app
"""
MODELS = """
import dataclasses, enum, pydantic

class Kind(enum.Enum):
    FINAL = "final"

class Invoice(pydantic.BaseModel):
    total: int

class Reply(pydantic.BaseModel):
    parsed: enum.Enum

@dataclasses.dataclass
class Order:
    id: int

def create(): return Invoice(total=5)
"""
UNWANTED = "raise SystemExit('imported')"


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def write(self, **modules: str) -> None:
        """Write modules. Two underscores in a name stand for a dot."""
        for name, source in modules.items():
            file = self.folder / f"{name.replace('__', '/')}.py"
            file.parent.mkdir(exist_ok=True)
            file.write_text(textwrap.dedent(source))

    def run(self, *parts: str) -> str:
        self.write(main="\n".join(map(textwrap.dedent, parts)))
        done = run_python("main.py", folder=self.folder)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def resume_in_a_new_worker(project: Project, imports: str, call: str) -> str:
    job = f"""
        {imports}
        lazy import unwanted

        @app.job(name="bill")
        def bill(ctx: Context) -> None:
            result = ctx.step("invoice", lambda: {call})
            ctx.sleep("grace", 3600)
            print("got", repr(result))
    """
    project.write(unwanted=UNWANTED, billing__models=MODELS, billing__api="from billing.models import create")
    project.run(APP, job, "app.migrate(); bill.enqueue(); app.run_burst()")
    return project.run(APP, job, "app.jobs.run_now(ids=[1]); app.run_burst(); print(app.jobs.get(1))")


@pytest.mark.parametrize(
    ("imports", "call"),
    [
        ("lazy import billing.models", "billing.models.create()"),
        ("lazy from billing import models", "models.create()"),
        ("lazy from billing.models import create", "create()"),
        ("lazy from billing.api import create", "create()"),
        ("lazy import billing.facade", "billing.facade.create()"),
    ],
)
def test_a_new_worker_reads_a_result_of_a_lazy_module(
    project: Project, imports: str, call: str
) -> None:  # contract: U3
    project.write(billing__facade="lazy from billing.api import create")
    assert "got Invoice(total=5)" in resume_in_a_new_worker(project, imports, call)


def test_a_new_worker_reads_an_enum_of_a_lazy_module(project: Project) -> None:  # contract: U3
    project.write(kinds="import enum\nclass Kind(enum.Enum): FINAL = 1")
    call = "models.Reply(parsed=kinds.Kind.FINAL)"
    assert "Kind.FINAL" in resume_in_a_new_worker(project, "lazy import kinds, billing.models as models", call)


def test_a_saved_class_loads_no_lazy_import_of_another_package(project: Project) -> None:  # contract: U3
    project.write(wrapper="from billing.models import create")
    said = resume_in_a_new_worker(project, "lazy import wrapper", "wrapper.create()")
    assert "needs `import billing.models` at its top" in said


@pytest.mark.parametrize("first_line", ["", "from __future__ import annotations"], ids=["deferred", "strings"])
def test_annotations_can_use_lazy_imports(project: Project, first_line: str) -> None:  # contract: J3
    project.write(billing__models=MODELS)
    project.run(
        first_line,
        APP,
        """
        import dataclasses, typing
        from rowlock.testing import TestApp
        lazy from billing import models
        lazy from billing.models import Invoice, Kind, Order, Order as Keyed, Order as Further

        @dataclasses.dataclass
        class Box:
            kind: "Kind"
            id: Id["Keyed"]

        class Orders(typing.TypedDict, extra_items="Further"): ...

        def create() -> Invoice: return models.create()

        @app.job
        def job(ctx: Context, a: "Order", b: list[models.Order], box: Box, more: Orders) -> None:
            seen.append([a, b, box, more, ctx.step("create", create)])

        app.load()
        seen, order = [], models.Order(1)
        with TestApp(app) as t:
            job.enqueue(*(given := [order, [order], Box(models.Kind.FINAL, 1), {"a": order}]))
            t.drain()
        assert seen == [[*given, models.create()]]
        """,
    )


def test_a_task_of_django_takes_a_frozendict_and_has_a_sentinel(project: Project) -> None:  # contract: G1
    project.write(
        tasks="""
            from django.tasks import task
            KEEP = sentinel("KEEP")

            @task
            def update(user, email: str | KEEP = KEEP): return frozendict(user, is_kept=email is KEEP)
        """
    )
    project.run(
        DJANGO,
        """
        import pytest
        from tasks import KEEP, update

        result = update.enqueue(frozendict(id=7))
        app.run_burst()
        result.refresh()
        assert result.return_value == {"id": 7, "is_kept": True}
        with pytest.raises(TypeError, match="sentinel"):  # as with Django's own backends
            update.enqueue({}, KEEP)
        """,
    )


def test_a_job_with_a_sentinel_runs_from_code_a_schedule_and_the_cli(project: Project) -> None:  # contract: W1
    project.write(
        shop=APP
        + textwrap.dedent("""
            KEEP = sentinel("KEEP")

            @app.job(name="update", lock="user:{email}")
            def update(email: str | None | KEEP = KEEP) -> None: print(f"got {email}")  # in one piece
        """)
    )
    project.run("from shop import *; app.migrate()")
    done = run_python("-m", "rowlock", "jobs", "enqueue", "update", "shop:app", folder=project.folder)
    assert done.returncode == 0, done.stderr
    said = project.run("""
        from shop import *
        app.enqueue_many([update.prepare(), update.prepare(KEEP), update.prepare(None)])
        app.schedules.put("daily", update.prepare(KEEP), "0 0 1 1 *")
        app.schedules.run("daily")
        app.run_burst()
    """)
    assert (said.count("got KEEP"), said.count("got None")) == (4, 1)


def test_a_handler_process_has_sentinels_and_frozendicts(project: Project) -> None:  # contract: W1
    job = """
        KEEP = sentinel("KEEP")

        @app.job(executor="process", keep_result="1h")
        def update(user: frozendict[str, int], email: str | KEEP = KEEP):
            return frozendict(user=type(user).__name__, is_kept=email is KEEP)
    """
    project.write(shop=APP + textwrap.dedent(job))
    project.run("from shop import *; app.migrate(); update.enqueue(frozendict(id=7), KEEP)")
    assert run_python("-m", "rowlock", "run", "--burst", "shop:app", folder=project.folder).returncode == 0
    project.run("from shop import *; assert update.result(id=1) == {'user': 'frozendict', 'is_kept': True}")


def test_a_frozendict_works_throughout_a_workflow(project: Project) -> None:  # contract: U3, W1
    project.run(
        APP,
        """
        from rowlock.testing import TestApp
        approval, status = Signal("approval"), Published("status")

        @app.job(keep_result="1h")
        def order(ctx: Context, given):
            loaded = ctx.step("load", lambda: frozendict(currency="EUR"))
            ctx.publish("tell", status, frozendict(loaded))
            return frozendict(given | loaded | ctx.wait_signal("wait", approval, timeout="1h") | dict(ctx.headers))

        with TestApp(app) as t:
            id = order.using(key="k", headers=frozendict(h="1")).enqueue(frozendict(id=7)).id
            t.assert_enqueued(order, where=frozendict(given=frozendict(id=7)))
            t.drain()
            assert order.published(status, id=id) == {"currency": "EUR"}
            order.using(key="k").signal(approval, frozendict(by="ada"))
            t.drain()
            assert order.result(id=id) == {"id": 7, "currency": "EUR", "by": "ada", "h": "1"}
        """,
    )


def test_a_changed_loop_over_frozendicts_is_stopped(project: Project) -> None:  # contract: U3
    project.run(
        APP,
        """
        unpaid = [101, 102, 103]

        def pay(order) -> None: unpaid.remove(order["id"])

        @app.job
        def pay_all(ctx: Context) -> None:
            for n, id in enumerate(list(unpaid)):
                ctx.step(f"pay:{n}", pay, frozendict(id=id))
                if n == 0:
                    ctx.sleep("pause", 3600)

        app.migrate()
        id = pay_all.enqueue().id
        app.run_burst()
        app.jobs.run_now(ids=[id])
        app.run_burst()
        assert unpaid == [102, 103], unpaid
        """,
    )


def test_a_queue_table_takes_and_gives_a_frozendict(project: Project) -> None:  # contract: W1
    project.run(
        APP,
        """
        import typing, sqlalchemy as sa
        from rowlock import Lease, QueueTable
        from rowlock.testing import TestApp

        def queue(name, **roles):
            columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text)
            table = sa.Table(name, metadata, *columns, sa.Column("until", sa.DateTime))
            return QueueTable(table, id="id", lease="until", claim=Lease(), **roles)

        class Mail(typing.TypedDict):
            to: str

        metadata, seen = sa.MetaData(), {}

        @app.subscribe(queue("mails", payload="body"))
        def send(mail: Mail): seen["mail"] = mail

        @app.subscribe(queue("notes"))
        def note(row: frozendict[str, typing.Any]): seen["row"] = type(row), row["body"]

        with TestApp(app) as t:
            with t.engine().begin() as connection:
                metadata.create_all(connection)
                send.insert(frozendict(to="ada"), connection=connection)
                connection.execute(sa.text("INSERT INTO notes (body) VALUES ('hi')"))
            t.drain()
        assert seen == {"mail": {"to": "ada"}, "row": (frozendict, "hi")}, seen
        """,
    )
