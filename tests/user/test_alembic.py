"""Alembic's autogenerate leaves Rowlock's tables alone (S1). The matrix runs this file with several versions."""

import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.store import schema
from support.databases import Database

pytestmark = [pytest.mark.rest, pytest.mark.new_database]
HAS_PLUGINS = tuple(map(int, metadata.version("alembic").split(".")[:2])) >= (1, 18)
needs_plugins = pytest.mark.skipif(not HAS_PLUGINS, reason="Alembic has plugins from 1.18")

MODELS = """
import sqlalchemy as sa

metadata = sa.MetaData()
sa.Table("purchase", metadata, sa.Column("id", sa.Integer, primary_key=True))
"""
APPLICATION = "import rowlock\nrowlock.App('sqlite://')\n"
ENV = """
from alembic import context

with sa.create_engine({url!r}).begin() as connection:
    context.configure(connection=connection, target_metadata=metadata, {options})
    context.run_migrations()
"""
FLASK = """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from rowlock.flask import Rowlock

db = SQLAlchemy(metadata=metadata)
jobs = Rowlock()

from flask_migrate import Migrate  # imported last, so an old Alembic is still missing when `jobs` is created

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = {url!r}
db.init_app(app)
jobs.init_app(app)
Migrate(app, db)
"""


class Project:
    """A folder with an application's migrations. Each command is a new process, which loads the entry points."""

    def __init__(self, folder: Path, database: Database) -> None:
        self.folder = folder
        self.url = database.sync_url.render_as_string(hide_password=False)

    def run(self, *arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", *arguments], cwd=self.folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def autogenerate(self, source: str, options: str = "") -> str:
        """Generate a revision with this `env.py` and apply it. Return the revision and Alembic's output."""
        self.run("alembic", "init", "migrations")
        (self.folder / "migrations/env.py").write_text(source + ENV.format(url=self.url, options=options))
        output = self.run("alembic", "revision", "--autogenerate")
        self.run("alembic", "upgrade", "head")
        return self.revision() + output

    def revision(self) -> str:
        [file] = self.folder.glob("migrations/versions/*.py")
        return file.read_text()


@pytest.fixture
def project(tmp_path: Path, database: Database, app: App, ping) -> Project:
    ping.enqueue()
    return Project(tmp_path, database)


def assert_job_is_kept(app: App, engine: sa.Engine) -> None:
    assert set(sa.inspect(engine).get_table_names()) >= {"purchase", *schema.metadata.tables}
    assert [job.state for job in app.jobs.list().items] == ["pending"]


@pytest.mark.sql
@pytest.mark.parametrize(
    "source", [APPLICATION, pytest.param("", marks=needs_plugins)], ids=["with the application", "without it"]
)
def test_autogenerate_keeps_a_waiting_job(project: Project, app: App, engine: sa.Engine, source: str) -> None:
    # contract: S1
    assert "rowlock_" not in project.autogenerate(source + MODELS)
    assert_job_is_kept(app, engine)
    project.run("alembic", "check")


def test_flask_migrate_keeps_a_waiting_job(project: Project, app: App, engine: sa.Engine) -> None:
    # contract: S1
    (project.folder / "app.py").write_text(MODELS + FLASK.format(url=project.url))
    output = "".join(project.run("flask", "db", command) for command in ("init", "migrate", "upgrade"))
    assert "rowlock_" not in project.revision() + output
    assert_job_is_kept(app, engine)


@pytest.mark.databases("sqlite", reason="S1: the filters know no database")
def test_the_applications_own_changes_and_filters_still_work(project: Project, app: App, engine: sa.Engine) -> None:
    # contract: S1
    with engine.begin() as conn:
        for table in ("removed", "excluded", "rowlock_notes", "rowlock_of_a_newer_version"):
            conn.exec_driver_sql(f"CREATE TABLE {table} (id integer)")
    models = """
sa.Table("rowlock_notes", metadata, sa.Column("id", sa.Integer), sa.Column("note", sa.Text))
sa.Table("rowlock_job", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("state", sa.Text))
"""
    generated = project.autogenerate(APPLICATION + MODELS + models, "include_name=lambda name, *_: name != 'excluded'")

    assert "rowlock_job" not in generated
    assert_job_is_kept(app, engine)
    inspector = sa.inspect(engine)
    others = set(inspector.get_table_names()) - {*schema.metadata.tables, "purchase", "alembic_version"}
    assert others == {"excluded", "rowlock_notes", "rowlock_of_a_newer_version"}
    assert [column["name"] for column in inspector.get_columns("rowlock_notes")] == ["id", "note"]


@pytest.mark.databases("postgresql", reason="S1: on MySQL, `include_schemas` covers the databases of other tests")
def test_tables_in_another_schema_are_kept(project: Project, app_factory, engine: sa.Engine) -> None:
    # contract: S1
    app_factory(settings={"database": {"default": {"url": project.url, "schema": "jobs"}}}).migrate()
    assert "rowlock_" not in project.autogenerate(APPLICATION + MODELS, "include_schemas=True")
    assert set(sa.inspect(engine).get_table_names("jobs")) == set(schema.metadata.tables)


@needs_plugins
@pytest.mark.databases("sqlite", reason="S1: the filters know no database")
def test_a_list_of_other_plugins_keeps_the_tables(project: Project, app: App, engine: sa.Engine) -> None:
    # contract: S1
    plugins = ["alembic.autogenerate.schemas", "alembic.autogenerate.tables"]
    assert "rowlock_" not in project.autogenerate(APPLICATION + MODELS, f"autogenerate_plugins={plugins}")
    assert_job_is_kept(app, engine)


def test_alembic_starts_without_a_warning_and_imports_little_of_rowlock() -> None:
    # contract: S1
    program = "import sys, alembic.config; print(*sorted(each for each in sys.modules if each.startswith('rowlock')))"
    done = subprocess.run(
        [sys.executable, "-W", "error:Plugin", "-c", program], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.split() == (["rowlock", "rowlock.alembic_plugin"] if HAS_PLUGINS else [])
