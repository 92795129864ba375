"""The code for Django, Flask, FastAPI and Celery in the guides and the examples, under a real worker with faults."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from support.recipes import Recipe, every_fault
from support.zygote import run_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.databases("sqlite", reason="the subject is the code of the pages, which use SQLite"),
]


def set_up_django(recipe: Recipe, project: str) -> None:
    with Path(project, "settings.py").open("a") as settings:
        settings.write(f"\nDATABASES['default']['NAME'] = {recipe.engine.url.database!r}\nALLOWED_HOSTS = ['*']")
    Path("page.py").write_text("import django; django.setup()")
    recipe.patch.setenv("DJANGO_SETTINGS_MODULE", f"{project}.settings")
    recipe.script("from django.core.management import call_command; call_command('migrate')")
    recipe.command = ["manage.py", "rowlock", "run"]


def install(requirement: str, folder: Path) -> str:
    """Install a library that only one slow test needs into this folder, and return the folder."""
    pip = [sys.executable, "-m", "pip"]
    subprocess.run([*pip, "install", "-q", "--no-deps", "--target", folder, requirement], check=True)
    return str(folder)


def copy_django_guide(recipe: Recipe) -> None:
    run_python("-m", "django", "startproject", "mysite", ".", folder=recipe.folder)
    recipe.copy("django.md")
    Path("shop/__init__.py").touch()


@every_fault
def test_the_django_guide_creates_each_group_once(recipe: Recipe, fault: str) -> None:
    copy_django_guide(recipe)
    set_up_django(recipe, "mysite")
    for point, call in (("welcome(", "signup.sign_up('ann')"), ("create_team(", "tasks.create_team.enqueue('Sales')")):
        recipe.plan(fault, point)
        recipe.script(f"from shop import signup, tasks; {call}")
        recipe.finish()
    recipe.plan("kill", "sign_up(bob")
    recipe.script("from shop import signup; signup.sign_up('bob')", exits=-signal.SIGKILL)
    assert recipe.finish() == {"succeeded": 2}
    assert recipe.column("SELECT name FROM auth_group ORDER BY id") == ["Newcomers", "Sales"]
    assert recipe.column("SELECT user_id FROM auth_user_groups") == recipe.column("SELECT id FROM auth_user")


@every_fault
def test_a_django_task_runs_after_its_parameter_was_renamed(recipe: Recipe, fault: str) -> None:
    copy_django_guide(recipe)
    set_up_django(recipe, "mysite")
    tasks = Path("shop/tasks.py")
    new = tasks.read_text()
    tasks.write_text("from django.tasks import task\n@task\ndef deactivate(uid): ...")
    recipe.script("""
from django.contrib.auth.models import User
from shop.tasks import deactivate
deactivate.enqueue(uid=User.objects.create_user("ann").pk)
""")
    tasks.write_text(new)
    recipe.plan(fault, "deactivate(")
    assert (recipe.finish(), recipe.column("SELECT is_active FROM auth_user")) == ({"succeeded": 1}, [False])


def test_the_django_view_cancels_an_export_that_a_kill_has_restarted(recipe: Recipe) -> None:
    copy_django_guide(recipe)
    set_up_django(recipe, "mysite")
    recipe.script("from shop.tasks import export; open('id', 'w').write(export.enqueue(100_000_000).id)")
    recipe.plan("kill", "writing page")
    recipe.wait_for("writing page", 3)
    recipe.script("""
from django.test import RequestFactory
from shop.views import cancel
cancel(RequestFactory().post("/"), open("id").read())
""")
    assert recipe.finish() == {"cancelled": 1}


OLD_BACKEND_SETTINGS = """
import os, sys
sys.path.append({library!r})
INSTALLED_APPS += ["django_tasks_db"]
TASKS["default"]["QUEUES"] = ["default", "mail"]
if os.path.exists("use_old_backend"):
    INSTALLED_APPS.remove("rowlock.django")
    TASKS["default"]["BACKEND"] = "django_tasks_db.DatabaseBackend"
"""
KILL_AT_SECOND_DELETE = """
import os, signal
from django.db.models.signals import post_delete

deleted = []
def kill(**_):
    if deleted: os.kill(os.getpid(), signal.SIGKILL)
    deleted.append(True)
post_delete.connect(kill)
import move_tasks
"""


def test_the_tasks_of_django_tasks_db_move_once(recipe: Recipe, tmp_path_factory: pytest.TempPathFactory) -> None:
    library = install("django-tasks-db==0.13.0", tmp_path_factory.mktemp("library"))
    copy_django_guide(recipe)
    with Path("mysite/settings.py").open("a") as settings:
        settings.write(OLD_BACKEND_SETTINGS.format(library=library))
    set_up_django(recipe, "mysite")
    tasks = Path("shop/tasks.py")
    new = tasks.read_text()
    tasks.write_text("from django.tasks import task\n@task\ndef create_team(name): ...")
    Path("use_old_backend").touch()
    recipe.script("""
from datetime import UTC, datetime
from shop.tasks import create_team
create_team.enqueue("Sales")
create_team.using(queue_name="mail", priority=10).enqueue(name="Support")
create_team.using(run_after=datetime(2100, 1, 1, tzinfo=UTC)).enqueue("Future")
""")
    Path("use_old_backend").unlink()
    tasks.write_text(new)

    recipe.script(KILL_AT_SECOND_DELETE, exits=-signal.SIGKILL)
    assert recipe.table.rows() == []
    for _ in range(2):
        recipe.script("import move_tasks")

    assert recipe.finish(waiting=1) == {"succeeded": 2, "pending": 1}
    assert recipe.column("SELECT name FROM auth_group ORDER BY name") == ["Sales", "Support"]
    assert recipe.column("SELECT priority FROM rowlock_job WHERE queue = 'mail'") == [90]
    [delayed] = recipe.app.jobs.list(state="pending").items
    assert delayed.run_at == datetime(2100, 1, 1, tzinfo=UTC)


TENANT_SETTINGS = """
DATABASES["default"] = dict(
    ENGINE="django_tenants.postgresql_backend",
    HOST={url.host!r}, PORT={url.port!r}, USER={url.username!r}, PASSWORD={url.password!r},
)
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
TENANT_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
INSTALLED_APPS = SHARED_APPS = ["django_tenants", *INSTALLED_APPS]
TENANT_MODEL = "shop.Tenant"
import sys; sys.path.append({library!r})
"""
TENANT_APP = """
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"
    def ready(self): import shop.tenants
"""


@pytest.fixture(scope="module")
def django_tenants(tmp_path_factory: pytest.TempPathFactory) -> str:
    return install("django-tenants==4.0.1", tmp_path_factory.mktemp("library"))


@every_fault
@pytest.mark.databases("postgresql", reason="django-tenants needs PostgreSQL")
def test_a_django_task_writes_to_its_tenant(recipe: Recipe, django_tenants: str, fault: str) -> None:
    copy_django_guide(recipe)
    with Path("mysite/settings.py").open("a") as settings:
        settings.write(TENANT_SETTINGS.format(url=recipe.engine.url, library=django_tenants))
    Path("shop/apps.py").write_text(TENANT_APP)
    Path("shop/models.py").write_text("from django_tenants.models import TenantMixin\nclass Tenant(TenantMixin): ...")
    recipe.table.write("CREATE TABLE shop_tenant (id serial, schema_name text)")
    set_up_django(recipe, "mysite")
    recipe.script("""
from shop import models, signup, tasks, tenants
with models.Tenant.objects.create(schema_name="acme"):
    for _ in range(2):
        tasks.create_team.using(key=tenants.for_tenant("team:1")).enqueue("Sales")
    signup.sign_up("ann")
tasks.create_team.using(key=tenants.for_tenant("team:1")).enqueue("Staff")
""")
    recipe.plan(fault, "create_team(Sales")
    assert recipe.finish() == {"succeeded": 3}
    assert recipe.column("SELECT name FROM acme.auth_group ORDER BY name") == ["Newcomers", "Sales"]
    assert recipe.column("SELECT name FROM public.auth_group") == ["Staff"]


@every_fault
def test_the_django_example_bills_once(recipe: Recipe, fault: str) -> None:
    recipe.copy("django_shop")
    set_up_django(recipe, "config")
    recipe.script("""
from django.test import RequestFactory
from orders.views import place_order
place_order(RequestFactory().post("/", {"email": "ann@example.org", "cents": 5}))
""")
    recipe.plan(fault, "create_invoice(", "request_payment(")
    assert recipe.finish(waiting=1) == {"succeeded": 2, "pending": 1}
    assert recipe.column("SELECT count(*) FROM orders_invoice") == [1]


def test_a_long_django_task_survives_a_deploy(recipe: Recipe) -> None:
    recipe.copy("django_shop")
    Path("orders/tasks.py").write_text(
        Path("orders/tasks.py").read_text()
        + """
from rowlock import current_context
from support.recipe_faults import printed

@task(max_attempts=1, count_interruptions=False)
def export():
    printed("exporting")
    current_context().raise_if_stopping()
"""
    )
    set_up_django(recipe, "config")
    recipe.script("from orders.tasks import export; export.enqueue()")
    recipe.plan("deploy", "exporting")
    assert (recipe.finish(), len(recipe.effects("exporting"))) == ({"succeeded": 1}, 2)


@every_fault
def test_the_flask_guide_invoices_each_purchase(recipe: Recipe, fault: str) -> None:
    recipe.copy("flask.md")
    recipe.command = ["run", "page:create_app()"]
    recipe.plan(fault, "send_invoice(")
    recipe.script(
        "site = create_app()\nwith site.app_context(): db.create_all()\nsite.test_client().post('/purchases')"
    )
    recipe.finish()
    recipe.table.write("INSERT INTO purchase (id) VALUES (2)")
    recipe.plan(fault, "mark_invoiced(")
    recipe.script("site = create_app(); fulfil.enqueue(2)")
    assert (recipe.finish(), recipe.column("SELECT invoiced FROM purchase")) == ({"succeeded": 3}, [True, True])


@every_fault
def test_the_flask_example_exports_each_post_once(recipe: Recipe, fault: str) -> None:
    recipe.copy("flask_blog", "from blog import create_app, db")
    recipe.command = ["run", "blog:create_app()"]
    recipe.script("""
site = create_app()
with site.app_context(): db.create_all()
site.test_client().post("/authors/ann/posts", data={"body": "Hi"})
site.test_client().post("/authors/ann/exports")
""")
    recipe.plan(fault, "export_posts(")
    assert (recipe.finish(), recipe.column("SELECT text FROM export")) == ({"succeeded": 1}, ["Your posts\n- Hi"])


@every_fault
def test_the_fastapi_guide_invoices_only_what_has_committed(recipe: Recipe, fault: str) -> None:
    recipe.copy("fastapi.md")
    recipe.command = ["run", "shop:jobs"]
    recipe.plan("exception", "buy(", "send_again(")
    recipe.script("""
from shop import engine
Purchase.metadata.create_all(engine)
async_sessions.configure(bind=create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool))
client = TestClient(api, raise_server_exceptions=False)
paths = ["/purchases", "/purchases", "/purchases/1/invoice"]
assert [client.post(path).status_code for path in paths] == [500, 200, 500]
""")
    recipe.plan(fault, "send_invoice(")
    assert (recipe.finish(), recipe.column("SELECT invoiced FROM purchase")) == ({"succeeded": 1}, [True])


@every_fault
@pytest.mark.databases("postgresql", reason="the recipe uses asyncpg")
def test_the_service_on_asyncpg_ships_its_parcel(recipe: Recipe, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setenv("DATABASE_URL", recipe.url.replace("+psycopg", ""))
    recipe.copy("fastapi.md")
    recipe.table.write("CREATE TABLE parcel (id serial, shipped boolean)")
    recipe.app.queues.pause("default")
    recipe.script("import service\nwith TestClient(service.api) as client: client.post('/parcels')")
    recipe.app.queues.resume("default")
    recipe.command = ["-m", "uvicorn", "service:api", "--port=0"]
    recipe.plan(fault, "ship(")
    assert (recipe.finish(), recipe.column("SELECT shipped FROM parcel")) == ({"succeeded": 1}, [True])


def test_a_bound_session_rolls_back_with_its_request(recipe: Recipe) -> None:
    endpoint = "def buy(session: BoundSession): send_invoice.enqueue(7)"
    recipe.copy("transactions.md", f"from fastapi import FastAPI\napi = FastAPI()\n@api.post('/')\n{endpoint}")
    request = "from fastapi.testclient import TestClient; TestClient(api).post('/')"
    recipe.plan("exception", "buy(")
    recipe.script(request, exits=1)
    recipe.script(request)
    assert recipe.finish() == {"succeeded": 1}


@every_fault
def test_the_fastapi_example_bills_once(recipe: Recipe, fault: str) -> None:
    outage = """
from contextlib import nullcontext
import httpx
from webshop.tasks import jobs as app

@app.middleware
def call_the_mail_provider(ctx):
    if ctx.job.endswith("send_mail") and ctx.attempt == 1:
        httpx.get("http://127.0.0.1:1/")
    return nullcontext()
"""
    recipe.copy("fastapi_shop", outage)
    recipe.script("""
from fastapi.testclient import TestClient
from webshop.api import Purchase, api, sessions
Purchase.metadata.create_all(sessions.kw["bind"])
for cents in (5, 1_000_000):
    TestClient(api).post("/purchases", json={"email": "ann", "cents": cents})
""")
    recipe.plan(fault, "create_invoice(")
    assert (recipe.finish(), recipe.column("SELECT count(*) FROM invoice")) == ({"succeeded": 2}, [1])


def test_an_autogenerated_migration_keeps_the_job_of_a_killed_worker(recipe: Recipe) -> None:
    recipe.copy("fastapi_shop", "from webshop.tasks import jobs as app, send_mail")
    recipe.script("send_mail.enqueue('ann', 'Hello')")
    recipe.plan("kill", "To ann")
    recipe.wait_for("fault at")
    recipe.script("""
from alembic.config import main
for command in ("upgrade head", "revision --autogenerate", "upgrade head"):
    main(command.split())
""")
    assert recipe.finish() == {"succeeded": 1}


def celery_worker(module: str) -> list[str]:
    return ["-m", "celery", "-A", f"{module}:celery", "worker", "--concurrency=1"]


@pytest.mark.parametrize("fault", ["kill", "deploy", "replay"])
def test_a_celery_task_that_acks_late_is_not_lost(recipe: Recipe, fault: str) -> None:
    recipe.copy("from-celery.md")
    Path("page.py").write_text("")  # the page has three Celery applications
    recipe.script(recipe.block("app.bind(session)"))
    recipe.command = celery_worker("shop")
    recipe.plan(fault, "invoice for order 7")
    assert recipe.finish() == {"succeeded": 1}


@pytest.mark.parametrize("fault", ["kill", "deploy", "replay"])
def test_the_chord_of_the_celery_example_writes_its_invoice(recipe: Recipe, fault: str) -> None:
    recipe.copy("celery_shop", "from celery_shop import *")
    recipe.script("with Session(engine) as s, s.begin(): place_order(s, 'Ann', [('tea', 2), ('cup', 1)])")
    recipe.command = celery_worker("celery_shop")
    if fault == "replay":
        recipe.plan("exception", "price(cup")
        recipe.finish()
        [member] = recipe.app.jobs.list(state="dead").items
        recipe.app.jobs.replay(member.id)
        recipe.finish()
        assert recipe.effects("write_invoice(") == []
        celery_id = member.headers["rowlock-task"]
        checks = recipe.app.jobs.list(job="celery.chord_unlock", search=celery_id).items
        recipe.app.jobs.rerun(max(job.id for job in checks))
    else:
        recipe.plan(fault, "price(cup", "write_invoice(")
    recipe.wait_for("write_invoice(Ann)")
    assert set(recipe.finish()) == {"succeeded"}


def replay_after_a_crash(recipe: Recipe, fault: str) -> None:
    """Do what the guide asks for a task without `acks_late`."""
    if fault == "kill":
        assert recipe.finish()["dead"] == 1
        recipe.app.jobs.replay(state="dead")


@pytest.mark.parametrize("fault", ["kill", "deploy", "replay"])
def test_a_celery_task_holds_its_lock_until_it_ends(recipe: Recipe, fault: str) -> None:
    recipe.copy("from-celery.md")
    body = """
    from shop import app
    from support.recipe_faults import printed
    printed("running", len(app.jobs.list(state="running").items))
"""
    Path("page.py").write_text(recipe.block("def recalculate").replace(" ...", body))
    recipe.script("recalculate.delay(7); recalculate.delay(customer=7)")
    recipe.command = [*celery_worker("page"), "--concurrency=2"]
    recipe.plan(fault, "running")
    replay_after_a_crash(recipe, fault)
    recipe.finish()
    recipe.app.jobs.replay(state="dead")  # the exception may have reached the second task, too
    assert (recipe.finish(), set(recipe.effects("running"))) == ({"succeeded": 2}, {"running 1"})


@pytest.mark.parametrize("fault", ["kill", "deploy", "replay"])
def test_celery_tasks_in_a_file_of_their_own_run_during_an_import(recipe: Recipe, fault: str) -> None:
    recipe.copy("from-celery.md")
    Path("page.py").write_text("")
    recipe.script(recipe.block("scan.delay"))
    recipe.command = celery_worker("archive")
    recipe.plan(fault, "scan(")
    with closing(sqlite3.connect("archive.db")) as importing:
        importing.execute("BEGIN IMMEDIATE")
        replay_after_a_crash(recipe, fault)
        assert recipe.finish() == {"succeeded": 1}
