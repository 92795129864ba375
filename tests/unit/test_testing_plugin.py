"""The pytest plugin, run in a separate pytest process as a user would run it."""

import textwrap
from pathlib import Path

import pytest

from rowlock import App
from rowlock.testing import servers
from rowlock.testing.plugin import load_app
from support.databases import Database
from support.servers import NAMED
from support.zygote import run_python

NEWSROOM = """
    from rowlock import App
    app = App("postgresql://nowhere:1/production")

    @app.job(max_attempts=3, timeout=30, name="publish")
    def publish() -> None: ...

    not_an_app = 3
"""
SETTINGS = """
    [pytest]
    pythonpath = .
    rowlock_app = newsroom:app
    addopts = --strict-markers
"""


class Project:
    """A folder with a program, its tests and its settings."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.write("newsroom.py", NEWSROOM)
        self.write("pytest.ini", SETTINGS)

    def write(self, name: str, text: str) -> None:
        (self.path / name).write_text(textwrap.dedent(text))

    def pytest(self, tests: str, **environment: str) -> str:
        """What pytest prints."""
        self.write("test_newsroom.py", tests)
        # Named, as looking for plugins takes longer than a test; testing.md and examples/ have it found.
        plugin = ("-p", "rowlock.testing.plugin", "--assert=plain")
        environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        options = ("-rs", "-p", "no:cacheprovider", "-W", "error")
        done = run_python("-m", "pytest", *plugin, *options, folder=self.path, **environment)
        return done.stdout + done.stderr


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_the_fixture_finds_the_application(project: Project) -> None:
    # contract: X1
    printed = project.pytest("""
        from datetime import datetime, timezone
        import pytest
        from newsroom import app, publish
        from rowlock.testing import TestApp

        def test_one(rowlock_test: TestApp):
            assert rowlock_test.app is app
            publish.using(delay=60).enqueue()
            assert rowlock_test.drain() == 0
            rowlock_test.advance(minutes=1)
            assert rowlock_test.drain() == 1

        def test_two(rowlock_test):
            rowlock_test.refute_enqueued(publish)

        @pytest.mark.rowlock(now=datetime(2027, 1, 1, tzinfo=timezone.utc), leases="declared")
        def test_options(rowlock_test):
            assert rowlock_test.now.year == 2027
    """)
    assert "3 passed" in printed
    assert "warning" not in printed


def test_the_marker_passes_a_state(project: Project) -> None:
    # contract: X1
    printed = project.pytest("""
        import pytest
        from newsroom import app
        from rowlock import Context

        @app.job(max_attempts=1, timeout=30)
        def check(ctx: Context) -> None:
            assert ctx.state == {"client": "fake"}

        @pytest.mark.rowlock(state={"client": "fake"})
        def test_state(rowlock_test):
            check.enqueue()
            assert rowlock_test.drain() == 1
    """)
    assert "1 passed" in printed


def test_a_failed_handler_fails_its_test(project: Project) -> None:
    # contract: X1
    project.write("newsroom.py", NEWSROOM.replace(" ...", " raise ValueError('no paper')"))
    printed = project.pytest("""
        import pytest
        from newsroom import publish

        def test_unseen(rowlock_test):
            publish.enqueue()
            assert rowlock_test.drain() == 1

        @pytest.mark.rowlock(allow_failures=True)
        def test_allowed(rowlock_test):
            test_unseen(rowlock_test)
    """)
    assert "no paper" in printed
    assert "1 failed, 1 passed in" in printed  # no error at the end of the fixture


def test_the_application_can_be_given_by_a_fixture(project: Project) -> None:
    # contract: X1
    project.write("pytest.ini", "[pytest]\npythonpath = .\n")
    printed = project.pytest("""
        import pytest
        from rowlock import App

        @pytest.fixture
        def rowlock_app():
            return App("sqlite:///other.db")

        def test_it(rowlock_test, rowlock_app):
            assert rowlock_test.app is rowlock_app
    """)
    assert "1 passed" in printed


def test_an_application_that_is_not_named_is_reported(project: Project) -> None:
    # contract: X1, Z1
    project.write("pytest.ini", "[pytest]\npythonpath = .\n")
    printed = project.pytest("def test_it(rowlock_test): ...")
    assert 'Set rowlock_app = "newsroom.main:app"' in printed
    assert "1 error" in printed


@pytest.mark.rest
def test_the_advised_pythonpath_finds_the_application(project: Project) -> None:
    # contract: X1, Z1
    (project.path / "src").mkdir()
    (project.path / "newsroom.py").rename(project.path / "src/newsroom.py")
    assert "for example . in pytest.ini" in project.pytest("def test_it(rowlock_test): ...")
    project.write("pytest.ini", SETTINGS.replace("pythonpath = .", "pythonpath = src"))
    assert "1 passed" in project.pytest("def test_it(rowlock_test): ...")


@pytest.mark.parametrize(
    ("named", "says"),
    [
        ("newsrom:app", "there is no module 'newsrom'"),
        ("kit_newsroom.main:app", "there is no module 'kit_newsroom.main'"),
        ("kit_newsroom:application", "has no attribute 'application'"),
        ("kit_newsroom:not_an_app", "is of type int, not a rowlock.App"),
    ],
)
def test_an_application_that_is_not_found_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str, says: str
) -> None:
    # contract: X1, Z1
    (tmp_path / "kit_newsroom.py").write_text(textwrap.dedent(NEWSROOM))
    monkeypatch.syspath_prepend(tmp_path)
    assert isinstance(load_app("kit_newsroom"), App)
    assert isinstance(load_app("kit_newsroom:app"), App)
    with pytest.raises(pytest.UsageError, match=says) as failure:
        load_app(named)
    assert f"rowlock_app = {named!r}" in str(failure.value)


def test_what_an_application_itself_fails_to_import_is_not_hidden(project: Project) -> None:
    # contract: X1
    project.write("newsroom.py", "import a_library_that_is_missing")
    printed = project.pytest("def test_it(rowlock_test): ...")
    assert "ModuleNotFoundError: No module named 'a_library_that_is_missing'" in printed


def test_a_server_that_is_not_there_skips_loudly(project: Project) -> None:
    # contract: X1
    printed = project.pytest(
        """
        import pytest

        @pytest.mark.rowlock("postgresql")
        def test_one(rowlock_test): ...

        @pytest.mark.rowlock("postgresql")
        def test_two(rowlock_test): ...
        """,
        ROWLOCK_TEST_POSTGRES_URL="postgresql://me:hidden@127.0.0.1:1/none",
    )
    assert "2 skipped" in printed
    assert "NOT TESTED on postgresql: ROWLOCK_TEST_POSTGRES_URL is postgresql://me:***@127.0.0.1:1/none" in printed
    assert "hidden" not in printed


@pytest.mark.parametrize("marker", ['"oracle"', '"postgresql", "mariadb"', '"postgresql", engine=3'])
def test_a_marker_that_cannot_be_met_is_refused(project: Project, marker: str) -> None:
    # contract: X1, Z1
    printed = project.pytest(f"""
        import pytest

        @pytest.mark.rowlock({marker})
        def test_one(rowlock_test): ...
    """)
    assert "1 error" in printed
    assert "postgresql, mariadb" in printed


@pytest.mark.parametrize("dialect", ["postgresql", "mariadb", "mysql"])
def test_a_server_gives_each_test_app_a_database_of_its_own(project: Project, database_url: str, dialect: str) -> None:
    # contract: X1, X5
    named = NAMED[dialect]
    printed = project.pytest(
        f"""
        import pytest
        from newsroom import publish

        names = set()

        @pytest.mark.rowlock("{dialect}")
        @pytest.mark.parametrize("n", [1, 2])
        def test_it(rowlock_test, n):
            publish.enqueue()
            assert rowlock_test.drain() == 1
            rowlock_test.assert_enqueued(publish, count=1)
            assert rowlock_test.url().get_backend_name() == "{dialect}"
            names.add(rowlock_test.url().database)
            assert len(names) == n
            print("made", rowlock_test.url().database)

        def test_here(rowlock_test):
            assert rowlock_test.url().get_backend_name() == "sqlite"
        """,
        **{named: database_url},
    )
    assert "3 passed" in printed


@pytest.mark.databases("mariadb", reason="X5: it listens where MySQL would")
def test_a_local_mariadb_is_not_taken_for_mysql(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: X5
    monkeypatch.setattr(servers, "_local_urls", lambda kind: [database.parsed.set(drivername=kind)])
    assert servers._find_server.__wrapped__("mariadb", None) == database.parsed
    assert "it is a MariaDB server" in str(servers._find_server.__wrapped__("mysql", None))
