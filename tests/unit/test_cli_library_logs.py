"""The default log has the program's INFO lines, but not those of libraries, which can have secrets (H5)."""

import logging
import sys
from pathlib import Path

import pytest

from rowlock.cli.library_logs import LibraryFilter
from support.django_site import Site
from support.zygote import run_python

SHOP = """
import logging
import httpx
import shop_billing
from rowlock import App

app = App("sqlite:///shop.db")
{configuration}

@app.job(max_attempts=1, timeout=60, executor={executor!r})
def notify() -> None:
    with httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(200))) as client:
        client.post("https://hooks.example/SECRET")
    logging.getLogger("any name").info("line of the job")
    shop_billing.charge()
"""
BILLING = "import logging\ndef charge(): logging.getLogger(__name__).info('line of the second package')"


def install(site_packages: Path, name: str, sources: dict[str, str], **metadata: str) -> None:
    """Write a distribution as pip does. `metadata` has further files of its `dist-info`."""
    info = site_packages / f"{name}-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")
    (info / "RECORD").write_text("".join(f"{path},,\n" for path in sources))
    for path, text in sources.items():
        (site_packages / path).parent.mkdir(exist_ok=True)
        (site_packages / path).write_text(text)
    for file, text in metadata.items():
        (info / file).write_text(text)


def log_of_a_run(folder: Path, *, is_installed: bool = False, executor: str = "thread", configuration: str = "") -> str:
    code = folder / ("site-packages" if is_installed else "source")
    shop = SHOP.format(executor=executor, configuration=configuration)
    install(code, "shop", {"shop/__init__.py": shop, "shop_billing.py": BILLING})
    (folder / "main.py").write_text(
        f"import sys; sys.path.insert(0, {str(code)!r})\n"
        "from shop import app, notify\n"
        "app.migrate()\n"
        "notify.using(key='once').enqueue()"
    )
    done = run_python("-m", "rowlock", "run", "main:app", "--burst", folder=folder)
    assert "attempt 1 succeeded" in done.stderr
    return done.stderr


@pytest.mark.rest
@pytest.mark.parametrize(("is_installed", "executor"), [(True, "process"), (False, "thread")])
def test_the_log_has_the_programs_lines_but_no_url_of_httpx(tmp_path: Path, is_installed: bool, executor: str) -> None:
    # contract: H5
    log = log_of_a_run(tmp_path, is_installed=is_installed, executor=executor)
    assert [line in log for line in ("line of the job", "line of the second package", "SECRET")] == [True, True, False]


@pytest.mark.rest
@pytest.mark.parametrize("logger", ["httpx", ""])
def test_a_level_that_the_program_sets_shows_a_librarys_lines(tmp_path: Path, logger: str) -> None:
    # contract: H5
    assert "SECRET" in log_of_a_run(tmp_path, configuration=f"logging.getLogger({logger!r}).setLevel('INFO')")


LIFESPAN = """
from contextlib import asynccontextmanager

@asynccontextmanager
async def lifespan():
    logging.getLogger().addHandler(logging.FileHandler("shop.log"))
    yield

app = App("sqlite:///shop.db", lifespan=lifespan)
"""


@pytest.mark.rest
@pytest.mark.parametrize("executor", ["thread", "process"])
def test_a_handler_that_the_lifespan_adds_gets_no_url_either(tmp_path: Path, executor: str) -> None:
    # contract: H5
    log_of_a_run(tmp_path, executor=executor, configuration=LIFESPAN)
    log = (tmp_path / "shop.log").read_text()
    assert ("line of the job" in log, "SECRET" in log) == (True, False)


@pytest.mark.rest
def test_a_django_task_logs_no_url_of_httpx(tmp_path: Path) -> None:
    # contract: H5
    site = Site(tmp_path, "sqlite:///site.db")
    with (site.folder / "shop/tasks.py").open("a") as tasks:
        tasks.write("""
@task
def notify():
    import httpx, logging
    httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(200))).get("https://hooks.example/SECRET")
    logging.getLogger(__name__).info("line of the task")
""")
    site.run("tasks.notify.enqueue()", migrate=True)
    log = site.manage("rowlock", "run", "--burst")
    assert ("line of the task" in log, "SECRET" in log) == (True, False)


FROM_FOLDER = {"direct_url.json": '{"dir_info": {}, "url": "file:///app"}'}
FROM_WHEEL = {"direct_url.json": '{"archive_info": {}, "url": "file:///wheels/common-1.0-py3-none-any.whl"}'}


@pytest.fixture
def site_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Path:
    caplog.set_level(logging.INFO)
    monkeypatch.syspath_prepend(tmp_path / "shop/.venv/site-packages")
    return tmp_path / "shop/.venv/site-packages"


def passes(logger: str, file: Path | str, level: int = logging.INFO) -> bool:
    return LibraryFilter(["shop.jobs"])(logging.LogRecord(logger, level, str(file), 1, "line", (), None))


@pytest.mark.parametrize(
    ("metadata", "is_own"),
    [({}, False), (FROM_FOLDER, True), (FROM_WHEEL, False), (FROM_FOLDER | {"INSTALLER": "conda"}, False)],
    ids=["index", "folder", "wheel", "conda"],
)
def test_another_distribution_is_the_programs_only_from_a_folder(site_packages: Path, metadata, is_own: bool) -> None:
    # contract: H5
    install(site_packages, "common", {"common/__init__.py": ""}, **metadata)
    assert passes("common", site_packages / "common/__init__.py") is is_own


@pytest.mark.parametrize("logger", ["client.http", "root", "any name"])
def test_a_library_logs_from_warning_on_to_any_logger(site_packages: Path, logger: str) -> None:
    # contract: H5
    assert not passes(logger, site_packages / "client/http.py")
    assert passes(logger, site_packages / "client/http.py", logging.WARNING)


def test_a_library_can_pass_on_the_programs_line(site_packages: Path) -> None:
    # contract: H5
    assert passes(sys.modules[__name__].__name__, site_packages / "structlog/_base.py")
    assert not passes("asyncio", logging.__file__)
