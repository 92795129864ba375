"""A project's layout works, or gets an error whose cure works, whichever module is imported first (J5, J7, J11)."""

import re
import shutil
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from support.pages import blocks
from support.zygote import run_python

pytestmark = pytest.mark.rest

GUIDE = Path(__file__).parents[2] / "docs/guides/write-jobs/jobs.md"
APP = 'from rowlock import App\napp = App("sqlite:///shop.db", max_attempts=1, timeout=30, include={})\n'
MAIN = "Base = object\n" + APP.format(["shop.tasks"])
GROUP = "from rowlock import JobGroup\njobs = JobGroup()\n"
HELLO = "@{}.job\ndef hello() -> None:\n    pass\n"
BOTH_ORDERS = pytest.mark.parametrize("first", ["shop.main", "shop.tasks"])


def write(folder: Path, files: dict[str, str]) -> None:
    """Write these files into the package `shop`."""
    for name, source in {"__init__.py": "", **files}.items():
        path = folder / "shop" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
        # Python would miss a change that keeps a file's size, within the same second.
        shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)


def run_script(folder: Path, source: str) -> CompletedProcess[str]:
    (folder / "script.py").write_text(source)
    return run_python("script.py", folder=folder)


def run_worker(folder: Path, module: str) -> CompletedProcess[str]:
    return run_python("run", module, "--burst", folder=folder)


def import_error(folder: Path, module: str) -> str:
    return run_script(folder, f"import {module}").stderr.splitlines()[-1]


def assert_hello_runs(folder: Path, first: str, *, worker: str = "shop.main", module: str = "shop.tasks") -> None:
    web = run_script(folder, f"import {first}, shop.main, {module}; shop.main.app.migrate(); {module}.hello.enqueue()")
    assert web.returncode == 0, web.stderr
    assert "attempt 1 succeeded" in run_worker(folder, worker).stderr


@BOTH_ORDERS
@pytest.mark.parametrize(
    ("imports", "app"),
    [
        ("from shop.main import app", "app"),
        ("from shop import main", "main.app"),
        ("import shop.main", "shop.main.app"),
    ],
)
def test_the_cure_for_an_included_module_with_app_job_works(tmp_path: Path, first: str, imports: str, app: str) -> None:
    # contract: J5 J11
    tasks = f"{imports}\nimport shop.models\n{HELLO.format(app)}"
    write(tmp_path, {"main.py": MAIN, "models.py": "from shop.main import Base", "tasks.py": tasks})
    assert re.search(r"DeclarationError.*With @app.job, remove the module from include=", import_error(tmp_path, first))

    write(tmp_path, {"main.py": "Base = object\n" + APP.format([])})
    without_jobs = run_worker(tmp_path, "shop.main")
    assert "from a new module, or a factory, that imports the App and the jobs" in without_jobs.stderr
    write(tmp_path, {"worker.py": "from shop.main import app\nimport shop.tasks"})
    assert_hello_runs(tmp_path, first, worker="shop.worker")


@BOTH_ORDERS
def test_the_cure_for_a_group_in_an_import_cycle_works(tmp_path: Path, first: str) -> None:
    # contract: J5 J11
    tasks = "import shop.models\n" + GROUP + HELLO.format("jobs")
    main = APP.format(["shop.tasks"])
    write(tmp_path, {"main.py": main + "Base = object", "models.py": "from shop.main import Base", "tasks.py": tasks})
    error = import_error(tmp_path, first)
    assert re.search(r"DeclarationError.*With a JobGroup, create the App in a module that the jobs don't import", error)
    assert ("models.py:1" in error) == (first == "shop.main")

    write(tmp_path, {"main.py": main, "base.py": "Base = object", "models.py": "from shop.base import Base"})
    assert_hello_runs(tmp_path, first)


@pytest.mark.parametrize(
    ("first", "module", "files"),
    [
        ("shop.main", "shop.tasks", {"tasks.py": "from shop.main import Base\n" + GROUP + HELLO.format("jobs")}),
        ("shop.tasks", "shop.tasks", {"tasks.py": GROUP + "from shop.main import app\n" + HELLO.format("jobs")}),
        (
            "shop.main",
            "shop.tasks.mail.send",
            {
                "tasks/__init__.py": GROUP,
                "tasks/mail/send.py": f"from shop.tasks import jobs\n{HELLO.format('jobs')}    jobs.app.jobs.counts()",
            },
        ),
        *(
            (
                first,
                "shop.more",
                {
                    "main.py": MAIN + "import shop.more",
                    "tasks.py": GROUP,
                    "more.py": "from shop.main import app\n" + HELLO.format("app"),
                },
            )
            for first in ("shop.main", "shop.more")
        ),
    ],
    ids=["a name above the App", "a group above the import", "another file's group", "below the App", "and reversed"],
)
def test_a_harmless_layout_is_accepted(tmp_path: Path, first: str, module: str, files: dict[str, str]) -> None:
    # contract: J7 J11
    write(tmp_path, {"main.py": MAIN, **files})
    assert_hello_runs(tmp_path, first, worker=first, module=module)


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("from json import nothing", "ImportError"),
        ("import json; json.nothing", "AttributeError"),
        ("None.nothing", "AttributeError"),
        ("raise ImportError('install it')", "ImportError"),
        ("import shop.other; name = 1", "ImportError"),  # a cycle that doesn't lead through the App
    ],
)
def test_an_unrelated_import_error_stays_as_it_is(tmp_path: Path, source: str, error: str) -> None:
    # contract: J5
    write(tmp_path, {"main.py": MAIN, "tasks.py": source, "other.py": "from shop.tasks import name"})
    assert import_error(tmp_path, "shop.main").startswith(f"{error}: ")


def test_the_guides_include_imports_only_the_jobs(tmp_path: Path) -> None:
    # contract: J7 J11
    codes = [block.code for block in blocks(GUIDE.read_text(encoding="utf-8"))]
    write(tmp_path, {named[1]: code for code in codes if (named := re.match(r"# shop/(\w+\.py)", code))})
    [web] = [code for code in codes if "from shop.main import app" in code]
    write(tmp_path, {"web.py": web, "scripts/reset.py": "raise SystemExit('the orders are deleted')"})
    assert run_script(tmp_path, "import shop.web").returncode == 0
    assert "attempt 1 succeeded" in run_worker(tmp_path, "shop.main:app").stderr


def test_a_misspelt_name_is_shown_although_its_package_is_being_imported(tmp_path: Path) -> None:  # contract: J11
    write(tmp_path, {"__init__.py": MAIN, "tasks.py": "from shop import setings\n" + GROUP})
    assert re.search(r"DeclarationError.*cannot import name 'setings'", import_error(tmp_path, "shop"))
