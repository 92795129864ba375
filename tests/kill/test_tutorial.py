"""A newcomer's path: the tutorial and the README, followed in an empty folder, with a worker that is killed.

Once with this interpreter, and once from a clean clone with a virtual environment of its own.
The README's example is followed from a wheel, on servers with passwords.
"""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from support import pages
from support.secured import secured
from support.waiting import wait_until

ROOT = Path(__file__).parents[2]
BOUND = 60.0


class Newcomer:
    """Somebody in an empty folder, who has `bin` on the path and types what the page shows."""

    def __init__(self, read: list[Path], bin: Path, folder: Path) -> None:
        self.folder = folder
        path = os.pathsep.join([str(bin), os.environ["PATH"]])
        kept = {
            name: value
            for name, value in os.environ.items()
            if name not in ("PYTHONPATH", "PYTHONUNBUFFERED", "VIRTUAL_ENV", "DATABASE_URL")
        }
        self.env = {**kept, "PATH": path}
        self.blocks = [block for page in read for block in pages.blocks(page.read_text(encoding="utf-8"))]
        self.log = folder / "worker.log"
        self.log.touch()
        self.earlier = 0  # the length of earlier workers' output
        self.worker: subprocess.Popen[bytes] | None = None

    def block(self, containing: str) -> pages.Block:
        [found] = [block for block in self.blocks if containing in block.code]
        return found

    def types(self, containing: str) -> str:
        return self.does(self.block(containing))

    def does(self, block: pages.Block) -> str:
        """Do what a block says, and check the output that it shows. Return what its commands printed."""
        printed = ""
        shown = [line for line in block.code.splitlines() if not line.startswith("$ ")]
        if block.verb in ("file", "append"):
            block.save(self.folder)
        elif block.verb == "until":
            self.starts(*pages.commands(block.code))
            self.sees(block.rest)
        elif block.verb == "output":
            for line in shown:
                self.sees(line)
        elif block.language == "python":
            printed = self.runs(["python", "-c", block.code])
        else:
            code = int(block.rest) if block.verb == "exit" else 0
            printed = "".join(self.runs(["bash", "-euc", command], code) for command in pages.commands(block.code))
            assert all(line in printed for line in shown), printed
        return printed

    def runs(self, command: list[str], code: int = 0) -> str:
        done = subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=BOUND)
        assert done.returncode == code, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stderr if code else done.stdout

    def starts(self, command: str) -> None:
        """Start a worker, and leave it running."""
        self.earlier = len(self.log.read_text())
        with self.log.open("ab") as log:
            self.worker = subprocess.Popen(
                command.split(),
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def sees(self, text: str) -> None:
        wait_until(
            lambda: text in self.log.read_text()[self.earlier :], BOUND, lambda: f"{text!r} in:\n{self.log.read_text()}"
        )

    def ends(self, *signals: signal.Signals) -> int:
        """Send the signals to the worker, and return its exit code."""
        assert self.worker is not None
        for number in signals:
            self.worker.send_signal(number)
        code = self.worker.wait(BOUND)
        self.worker = None
        return code

    def leaves(self) -> None:
        if self.worker is not None:
            os.killpg(self.worker.pid, signal.SIGKILL)
            self.worker.wait(BOUND)


@pytest.fixture
def people() -> Iterator[list[Newcomer]]:
    made: list[Newcomer] = []
    yield made
    for person in made:
        person.leaves()


def follow(person: Newcomer) -> None:
    """Do every block of the tutorial, and stop the last worker before each new one."""
    for previous, block in pairwise([None, *person.blocks]):
        assert block is not None
        if block.verb == "until" and person.worker is not None:
            if previous is person.block("exporting, attempt 1"):
                assert person.ends() == 1  # the job has killed it
            else:
                assert person.ends(signal.SIGTERM) == 0
        person.does(block)
    assert person.ends(signal.SIGTERM) == 0
    assert "2 passed" in person.types("python -m pytest")  # now with the finished shop

    log = person.log.read_text()
    assert "database 'default': created Rowlock's tables" in log
    effects = {"invoice for order": 4, "exported": 1, "charging order": 2, "shipping order": 1, "refunding order": 1}
    assert {effect: log.count(effect) for effect in effects} == effects
    with closing(sqlite3.connect(person.folder / "shop.db")) as file:
        rows = file.execute("SELECT state, attempt FROM rowlock_job WHERE job = 'shop.export_orders'")
        assert rows.fetchall() == [("succeeded", 2)]


@pytest.mark.timeout(300)
def test_the_tutorial_works_from_an_empty_folder_through_a_crash(people: list[Newcomer], tmp_path: Path) -> None:
    # contract: L7, C4, M6
    people.append(person := Newcomer(pages.tutorial(ROOT), Path(sys.executable).parent, tmp_path))
    follow(person)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_tutorial_works_from_a_clean_clone(people: list[Newcomer], tmp_path: Path) -> None:
    # contract: L7, C4, M6
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout, so nothing can be cloned")
    clone, folder = tmp_path / "rowlock", tmp_path / "shop"
    folder.mkdir()
    subprocess.run(["git", "clone", "-q", str(ROOT), str(clone)], check=True, timeout=120)
    made = subprocess.run(["make", "venv"], cwd=clone, capture_output=True, text=True, timeout=900)
    assert made.returncode == 0, made.stdout + made.stderr
    people.append(person := Newcomer(pages.tutorial(clone), clone / ".venv" / "bin", folder))
    where = person.runs(["python", "-c", "import rowlock; print(rowlock.__file__)"])
    assert where.startswith(str(clone)), "the clone's own package is what is tried"
    follow(person)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run([sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", folder, ROOT], check=True)
    return next(folder.glob("*.whl"))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("dialect", "extra", "driver", "verified"),
    [
        ("postgresql", "postgres", "psycopg", "sslmode=verify-full&sslrootcert={ca}"),
        ("postgresql", "psycopg2", "psycopg2", "sslmode=verify-full&sslrootcert={ca}"),
        ("mariadb", "mysql", "pymysql", "ssl_ca={ca}"),
        ("mysql", "mysql", "pymysql", "ssl_ca={ca}"),
    ],
)
def test_the_readme_works_from_a_wheel_with_a_password_and_after_a_restart(
    people: list[Newcomer], tmp_path: Path, wheel: Path, dialect: str, extra: str, driver: str, verified: str
) -> None:
    # contract: C8, K2
    venv = tmp_path / "venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    pip = [sys.executable, "-m", "pip", "--python", venv]
    subprocess.run([*pip, "install", "-q", "--no-compile", f"{wheel}[{extra}]"], check=True)
    assert any(venv.glob("lib/*/site-packages/psycopg")) == (extra == "postgres")

    for tls in (True, False):
        server = secured(dialect, tls=tls)
        database = server.new_url()
        url = server.with_options(database, verified if tls else "")
        folder = tmp_path / f"tls-{tls}"
        folder.mkdir()
        page = (ROOT / "README.md").read_text().replace('App("sqlite:///shop.db"', f'App("{url}"')
        (folder / "README.md").write_text(page.replace("sqlite:///shop.db", url.replace(":", f"+{driver}:", 1)))
        people.append(person := Newcomer([folder / "README.md"], venv / "bin", folder))
        person.types("def send_invoice(")
        person.types("rowlock run shop:app")
        person.types("session.add(order)")
        person.types("python buy.py")
        person.sees("invoice for order 1")

        server.restart()
        # Another user enqueues: a login as the worker's user would fill MySQL's login cache for the worker.
        shop = (folder / "shop.py").read_text()
        (folder / "shop.py").write_text(shop.replace(url, str(server.url.set(database=database.database))))
        person.runs(["python", "-c", "import shop; shop.send_invoice.enqueue(8)"])
        person.sees("invoice for order 8")
        assert person.ends(signal.SIGTERM) == 0
        assert "S3CR3T" not in person.log.read_text()


@pytest.mark.timeout(300)
def test_every_block_of_the_readme_runs_as_written(people: list[Newcomer], tmp_path: Path) -> None:
    people.append(person := Newcomer([ROOT / "README.md"], Path(sys.executable).parent, tmp_path))
    *first, mailer, settings, tasks, workflow, enqueue = person.blocks
    for block in first:
        person.does(block)
    person.sees("invoice for order 1")
    person.types("python buy.py")
    person.sees("invoice for order 2")
    assert person.ends(signal.SIGTERM) == 0

    person.does(mailer)
    person.starts("rowlock run mailer:app")
    person.sees("ready:")
    with closing(sqlite3.connect(tmp_path / "shop.db", timeout=BOUND, isolation_level=None)) as connection:
        connection.execute("INSERT INTO mail (address) VALUES ('ann@example.org')")
    person.sees("mail to ann@example.org")
    assert person.ends(signal.SIGTERM) == 0

    person.runs(["python", "-m", "django", "startproject", "mysite", "."])
    with (tmp_path / "mysite/settings.py").open("a") as file:
        file.write(f'INSTALLED_APPS += ["rowlock.django", "mysite"]\n{settings.code}')
    (tmp_path / "mysite/tasks.py").write_text("from django.tasks import task\n@task\ndef greet(): print('hello')\n")
    person.runs(["python", "manage.py", "migrate"])
    person.starts("python manage.py rowlock run")
    person.runs(["python", "manage.py", "shell", "-c", "from mysite.tasks import greet; greet.enqueue()"])
    person.sees("hello")
    assert person.ends(signal.SIGTERM) == 0

    person.does(tasks)
    person.starts("celery -A tasks:celery worker")
    person.runs(["python", "-c", "from tasks import remind; remind.delay(7)"])
    person.sees("reminder for order 7")
    assert person.ends(signal.SIGTERM) == 0

    person.does(workflow)
    person.types("rowlock run shop:app")
    person.does(enqueue)
    person.sees("welcome, Ann")
    assert person.ends(signal.SIGTERM) == 0
