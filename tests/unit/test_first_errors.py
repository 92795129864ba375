"""The errors that newcomers meet first name their cure."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from rowlock import App
from rowlock.errors import DatabaseBusy, DeclarationError, NotMigrated


def hello() -> None: ...


@pytest.mark.parametrize("path", ["shop.db", "{}/shop.db", "file:{}/shop.db?uri=true"])
def test_a_file_without_tables_is_named_with_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(App(f"sqlite:///{path.format(tmp_path)}")) as app, pytest.raises(NotMigrated) as raised:
        app.job(max_attempts=1, timeout=30)(hello).enqueue()
    assert str(raised.value).count(str(tmp_path)) == 1


def test_an_enqueue_beside_the_callers_write_advises_to_join_it(tmp_path: Path) -> None:
    app = App(f"sqlite:///{tmp_path}/shop.db", settings={"job": {"lock_wait_ms": 100}})
    job = app.job(max_attempts=1, timeout=30)(hello)
    app.migrate()
    with closing(app), closing(sqlite3.connect(tmp_path / "shop.db")) as mine:
        mine.execute("BEGIN IMMEDIATE")
        with pytest.raises(DatabaseBusy, match=r"using\(session\)"):
            job.enqueue()
        job.using(mine).enqueue()


def test_two_jobs_under_a_bare_decorator_get_the_advice_to_wrap() -> None:
    def timed(function: Callable[[], None]) -> Callable[[], None]:
        def inner() -> None:
            function()

        return inner

    app = App(max_attempts=1, timeout=30)
    app.job(timed(hello))
    with pytest.raises(DeclarationError, match=r"functools\.wraps"):
        app.job(timed(lambda: None))
