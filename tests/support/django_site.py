"""A copy of `django_project` on a test's database. Django's settings are global, so it runs in other processes."""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any, Self

import pytest
import sqlalchemy as sa

from support.installed import require_module
from support.kill import TESTS, Worker

PYTHON = os.environ.get("ROWLOCK_TEST_DJANGO_PYTHON", sys.executable)
"""The interpreter of the project. `.ci/django` names one with the newest Django."""

DRIVERS = [("sqlite", ""), ("postgresql", "psycopg"), ("postgresql", "psycopg2"), ("mariadb", ""), ("mysql", "")]
all_drivers = pytest.mark.parametrize(("dialect", "driver"), DRIVERS)

PRELUDE = """
import django; django.setup()
from pathlib import Path
from django.db import connection, transaction
from rowlock.django import app
from rowlock.django.result_ids import job_id_of, result_id
from shop import tasks
from shop.models import Note, texts
from support.waiting import wait_until

def finished(result):
    wait_until(lambda: result.refresh() or result.is_finished, 60)
    return result
"""


def database_entry(address: sa.URL | str) -> dict[str, Any]:
    """Return a URL as an entry of DATABASES."""
    url = sa.make_url(address)
    kind = url.get_backend_name()
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(kind, kind)
    options = dict(url.query)
    if engine == "mysql":
        options["init_command"] = "SET time_zone = '+02:00'"  # Django doesn't set UTC, and Rowlock must not need it
        require_module("MySQLdb")
    address_parts = {"USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    given = {name: value for name, value in address_parts.items() if value}
    return {"ENGINE": f"django.db.backends.{engine}", "NAME": url.database, "OPTIONS": options, **given}


class Site:
    """The project in `folder`. `settings` is further source code, in which `DB` is the default database."""

    def __init__(self, folder: Path, url: sa.URL | str, driver: str = "", settings: str = "") -> None:
        self.folder = shutil.copytree(TESTS / "support/django_project", folder / "site")
        self.processes: list[Worker] = []
        # Only Django's own driver can be imported, as after `pip install 'rowlock[django]'`.
        hidden = ["pymysql", "asyncmy", "aiosqlite", *(["psycopg", "asyncpg"] if driver == "psycopg2" else [])]
        self.configure(f"import sys; sys.modules.update(dict.fromkeys({hidden}))")
        self.configure(f"DB = {database_entry(url)!r}\nDATABASES = {{'default': DB}}")
        self.configure(settings)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.reap()
            print(process.stderr[-4000:])

    def configure(self, source: str) -> None:
        with (self.folder / "settings.py").open("a") as file:
            file.write(f"\n{textwrap.dedent(source)}\n")

    def python(self, *arguments: str, code: int = 0) -> str:
        env = {**os.environ, "PYTHONPATH": str(TESTS), "DJANGO_SETTINGS_MODULE": "settings"}
        done = subprocess.run(
            [PYTHON, *arguments], cwd=self.folder, env=env, capture_output=True, text=True, timeout=280
        )
        if done.returncode != code:
            pytest.fail(f"exit code {done.returncode}:\n{done.stdout}{done.stderr}", pytrace=False)
        return done.stdout + done.stderr

    def manage(self, *arguments: str, code: int = 0) -> str:
        return self.python("manage.py", *arguments, code=code)

    def run(self, source: str, *, migrate: bool = False) -> str:
        first = "from django.core.management import call_command; call_command('migrate', verbosity=0)\n" * migrate
        (self.folder / "script.py").write_text(PRELUDE + first + textwrap.dedent(source))
        return self.python("script.py")

    def start(self, *arguments: str) -> Worker:
        self.processes.append(Worker([PYTHON, *arguments], self.folder, "", len(self.processes)))
        return self.processes[-1]

    def worker(self, *options: str) -> Worker:
        return self.start("manage.py", "rowlock", "run", *options).ready(60)
