"""A newcomer's path: docs/getting-started.md followed to the letter in an empty folder, with a worker that is killed.

Once with this interpreter, and once from a clean clone with a virtual environment of its own.
The README's example is followed from a wheel, on servers with passwords.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from support import pages
from support.secured import secured
from support.waiting import wait_until

ROOT = Path(__file__).parents[2]
PAGE = "docs/getting-started.md"
BOUND = 60.0


class Newcomer:
    """Somebody in an empty folder, who has `bin` on the path and types what the page shows."""

    def __init__(self, page: Path, bin: Path, folder: Path) -> None:
        self.folder = folder
        path = os.pathsep.join([str(bin), os.environ["PATH"]])
        kept = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
        self.env = {**kept, "PATH": path, "PYTHONUNBUFFERED": "1"}
        self.blocks = list(pages.blocks(page.read_text(encoding="utf-8")))
        self.log = folder / "worker.log"
        self.worker: subprocess.Popen[bytes] | None = None

    def block(self, containing: str) -> pages.Block:
        [found] = [block for block in self.blocks if containing in block.code]
        return found

    def types(self, containing: str) -> str:
        """Does what one block says: saves a file, runs Python or a command. Answers what it printed."""
        block = self.block(containing)
        if block.verb == "file":
            (self.folder / block.rest).write_text(block.code, encoding="utf-8")
            return ""
        if block.language == "python":
            return self.runs(["python", "-c", block.code])
        return "".join(self.runs(["bash", "-euc", command]) for command in pages.commands(block.code))

    def runs(self, command: list[str]) -> str:
        done = subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=BOUND)
        assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout

    def starts(self, containing: str) -> None:
        """Starts the worker of a block, and leaves it running."""
        [command] = pages.commands(self.block(containing).code)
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
        wait_until(lambda: text in self.log.read_text(), BOUND, lambda: f"{text!r} in:\n{self.log.read_text()}")

    def ends(self, *signals: signal.Signals) -> int:
        """Signals for the worker; answers its exit code."""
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
    """The whole page."""
    person.types("def send_invoice(")
    person.starts("rowlock run shop:app")
    person.sees("database 'default': created Rowlock's tables")
    person.sees("ready:")
    person.types("send_invoice.enqueue(7)")
    person.sees("invoice for order 7")
    assert person.ends(signal.SIGTERM) == 0

    person.types("def pack(")
    person.starts("rowlock run parcels:app")
    person.types("pack.enqueue(")
    person.sees("packing order 7, attempt 1")
    assert person.worker is not None
    person.worker.send_signal(signal.SIGINT)
    person.sees("rowlock: finishing 1 job, for up to 30 s; send the signal again to stop at once")
    assert person.ends(signal.SIGKILL) == -signal.SIGKILL
    with closing(sqlite3.connect(person.folder / "shop.db")) as file:
        rows = file.execute("SELECT state, attempt FROM rowlock_job WHERE job = 'parcels.pack'")
        assert rows.fetchall() == [("running", 1)]

    person.starts("rowlock run parcels:app")
    person.sees("packing order 7, attempt 2")
    person.sees("packed")
    assert person.ends(signal.SIGTERM) == 0
    said = person.types("rowlock jobs list")
    assert "parcels.pack" in said
    assert "shop.send_invoice" in said
    assert "running" not in said
    assert re.search(r"attempt\W+2", said), said
    assert person.log.read_text().count("packed") == 1


def test_getting_started_works_from_an_empty_folder_through_a_crash(people: list[Newcomer], tmp_path: Path) -> None:
    # contract: L7, C4, M6
    people.append(person := Newcomer(ROOT / PAGE, Path(sys.executable).parent, tmp_path))
    follow(person)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_getting_started_works_from_a_clean_clone(people: list[Newcomer], tmp_path: Path) -> None:
    # contract: L7, C4, M6
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout, so nothing can be cloned")
    clone, folder = tmp_path / "rowlock", tmp_path / "shop"
    folder.mkdir()
    subprocess.run(["git", "clone", "-q", str(ROOT), str(clone)], check=True, timeout=120)
    made = subprocess.run(["make", "venv"], cwd=clone, capture_output=True, text=True, timeout=900)
    assert made.returncode == 0, made.stdout + made.stderr
    people.append(person := Newcomer(clone / PAGE, clone / ".venv" / "bin", folder))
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
        people.append(person := Newcomer(folder / "README.md", venv / "bin", folder))
        person.types("def send_invoice(")
        person.starts("rowlock run shop:app")
        person.sees("ready:")
        person.types("session.add(Order(id=7))")
        person.sees("invoice for order 7")

        server.restart()
        # Another user enqueues: a login as the worker's user would fill MySQL's login cache for the worker.
        shop = (folder / "shop.py").read_text()
        (folder / "shop.py").write_text(shop.replace(url, str(server.url.set(database=database.database))))
        person.runs(["python", "-c", "import shop; shop.send_invoice.enqueue(8)"])
        person.sees("invoice for order 8")
        assert person.ends(signal.SIGTERM) == 0
        assert "S3CR3T" not in person.log.read_text()
