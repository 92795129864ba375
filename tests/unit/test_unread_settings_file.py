"""A file with settings of Rowlock isn't ignored in silence, and an application's own file is left alone (M1)."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rowlock import App
from rowlock.errors import SettingsError, StartRefused
from support.cli import Result, commands
from support.zygote import run_python

Cli = Callable[..., Result]

FILES = {
    "rowlock.toml": 'runtime.mode = "worker"\njob.workers = 1\n',
    "config/settings.json": json.dumps({"runtime": {"mode": "worker"}, "job": {"workers": 1}}),
}
APP = """
from rowlock import App
app = App("sqlite:///shop.db", max_attempts=1, timeout=30, {options})

@app.job(name="bill")
def bill() -> None: ...
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config").mkdir()
    return tmp_path


@pytest.fixture
def cli(folder: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Cli]:
    with commands(capsys, folder) as run:
        yield run


def problems(app: App) -> list[str]:
    return [each.message for each in app.check() if each.code == "settings"]


@pytest.mark.parametrize("name", FILES)
def test_check_and_the_start_refuse_and_both_cures_work(name: str, folder: Path, cli: Cli) -> None:
    # contract: M1
    (folder / name).write_text(FILES[name])
    (folder / "unread.py").write_text(APP.format(options=""))
    checked = cli("check", "unread:app")
    assert checked.code == 1
    assert checked.out.startswith(f"{name}:1: settings {name} has settings of Rowlock, but")
    started = run_python("-m", "rowlock", "run", "--burst", "unread:app", folder=folder)
    assert started.returncode == 1

    for cure, workers in (f'settings="{name}"', 1), ("settings={}", 4):
        assert f"App({cure})" in started.stderr
        (folder / f"cured{workers}.py").write_text(APP.format(options=cure))
        assert cli("settings", f"cured{workers}:app", "--json").json["settings"]["job"]["workers"] == workers
        assert run_python("-m", "rowlock", "run", "--burst", f"cured{workers}:app", folder=folder).returncode == 0


def test_a_worker_in_the_program_is_refused_but_an_enqueue_works(folder: Path) -> None:
    # contract: M1
    (folder / "rowlock.toml").write_text(FILES["rowlock.toml"])
    app = App("sqlite:///shop.db", max_attempts=1, timeout=30, errors="full", strict=True)

    @app.job(name="bill")
    def bill() -> None: ...

    try:
        app.migrate()
        assert bill.enqueue().created
        with pytest.raises(StartRefused, match=r"rowlock\.toml has settings"):
            app.run_burst()
    finally:
        app.close()


def test_a_file_counts_even_if_its_variables_are_not_set(folder: Path) -> None:
    # contract: M1
    (folder / "rowlock.toml").write_text('job.workers = { env = "RL_NO_SUCH_VARIABLE" }')
    assert len(problems(App("sqlite:///shop.db"))) == 1


@pytest.mark.parametrize(
    ("content", "mistake"),
    [
        (b"job.workers = 9\njob.pol_ms = 3", "there is no setting job.pol_ms"),
        (b"job.workers = -1", "job.workers is -1"),
        (b"[job", "isn't valid TOML"),
        ("job.workers = 9".encode("utf-16"), "isn't UTF-8"),
    ],
)
def test_a_rowlock_toml_counts_even_with_a_mistake(content: bytes, mistake: str, folder: Path) -> None:
    # contract: M1
    (folder / "rowlock.toml").write_bytes(content)
    [problem] = problems(App("sqlite:///shop.db"))
    assert 'Pass App(settings="rowlock.toml")' in problem
    with pytest.raises(SettingsError, match=mistake):
        App("sqlite:///shop.db", settings="rowlock.toml")


def test_a_rowlock_toml_without_values_is_left_alone(folder: Path) -> None:
    # contract: M1
    (folder / "rowlock.toml").write_text("[job]\n# workers = 9\n")
    assert problems(App("sqlite:///shop.db")) == []


@pytest.mark.parametrize("name", FILES)
def test_a_file_may_begin_with_a_byte_order_mark(name: str, folder: Path) -> None:
    # contract: M1
    (folder / name).write_text(FILES[name], encoding="utf-8-sig")
    assert len(problems(App("sqlite:///shop.db"))) == 1
    assert App("sqlite:///shop.db", settings=name).settings.job.workers == 1


@pytest.mark.parametrize(
    "content",
    [
        *(b"", b"{}", b"[]", b"null", b"\xff", b"// a comment", b'{"job": {}}', b'{"theme": "dark"}'),
        b'{"http": {"port": 8080}, "theme": "dark"}',
        b'{"http": {"port": {"env": "RL_NO_SUCH_VARIABLE"}}, "theme": "dark"}',
        b'{"database": {"host": "db.invalid"}}',
        b'{"env": "production"}',
    ],
)
def test_an_unrelated_file_is_left_alone(content: bytes, folder: Path) -> None:
    # contract: M1
    (folder / "config/settings.json").write_bytes(content)
    (folder / "rowlock.toml").mkdir()
    assert problems(App("sqlite:///shop.db")) == []


def test_other_files_do_not_count_beside_the_settings_in_use(folder: Path) -> None:
    # contract: M1
    for name, text in FILES.items():
        (folder / name).write_text(text)
    assert problems(App("sqlite:///shop.db", settings="rowlock.toml")) == []
    assert problems(App("sqlite:///shop.db", settings={"job": {"workers": 2}})) == []
    (folder / "config/setting.json").write_text("{}")
    assert problems(App("sqlite:///shop.db")) == []


def test_a_huge_file_is_refused_before_it_is_read(folder: Path) -> None:
    # contract: M1
    dump = folder / "dump"
    dump.touch()
    os.truncate(dump, 17 * 1024 * 1024)
    with pytest.raises(SettingsError, match="dump can't be read: it has more than 16 MiB"):
        App(settings=dump)
    [problem] = problems(App(settings={"database": {"default": {"url": {"file": str(dump)}}}}))
    assert "it has more than 16 MiB" in problem
