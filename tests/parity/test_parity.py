"""Runs each scenario on both brokers at once. See __init__.py."""

import ast
import importlib.util
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support import servers
from support.databases import make_database
from support.installed import skip_or_fail
from support.kill import TESTS
from support.suites import DIALECTS
from support.waiting import wait_until

pytestmark = [pytest.mark.rest, pytest.mark.timeout(600)]


def cases() -> list[object]:
    """Return the scenarios, so ordered that they share drivers and workers. An import would configure this process."""
    found = []
    for path in Path(__file__).with_name("scenarios").glob("*.py"):
        for node in ast.parse(path.read_bytes()).body:
            for call in getattr(node, "decorator_list", ()):
                if ast.unparse(call).startswith("scenario("):
                    flags = {each.arg for each in call.keywords if ast.unparse(each.value) == "True"}
                    found.append((path.name.startswith("django_"), "own_worker" in flags, node.name, flags))
    return [
        pytest.param(
            dialect,
            is_django,
            name,
            id=f"{dialect}-{name}",
            marks=[pytest.mark.slow]
            if "slow" in flags or dialect != ("sqlite" if "sqlite" in flags else "postgresql")
            else [],
        )
        for dialect in DIALECTS
        for is_django, _, name, flags in sorted(found)
        if ("server" if dialect == "sqlite" else "sqlite") not in flags
    ]


def start(stack: ExitStack, *command: str, **options: object) -> subprocess.Popen[str]:
    process = stack.enter_context(subprocess.Popen(command, text=True, **options))
    stack.callback(process.terminate)
    return process


def start_redis(stack: ExitStack, folder: Path) -> str:
    if not shutil.which("redis-server"):
        skip_or_fail("redis-server isn't installed")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    log = folder / "redis.log"
    start(stack, "redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", str(log))
    wait_until(lambda: log.exists() and "ready to accept" in log.read_text().lower(), 60)
    return f"redis://127.0.0.1:{port}/0"


def start_driver(stack: ExitStack, folder: Path, broker: str, dialect: str, is_django: bool) -> subprocess.Popen[str]:
    url = f"sqlite:///{folder}/shop.db"
    if dialect != "sqlite":
        try:
            server = servers.find(dialect)
        except servers.NoServer as failure:
            skip_or_fail(str(failure))
        stack.callback(server.close)
        database = make_database(server, dialect)
        stack.callback(database.clear)
        url = database.url
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("CELERY_", "DJANGO_"))}
    environment |= {"PARITY_FOLDER": str(folder), "PARITY_DATABASE": url, "SSL_CERT_FILE": os.devnull}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TESTS), os.environ.get("PYTHONPATH")]))
    if broker == "redis":
        environment["PARITY_REDIS"] = start_redis(stack, folder)
    if is_django:
        environment["DJANGO_SETTINGS_MODULE"] = "parity.settings"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return start(stack, sys.executable, "-m", "parity.driver", env=environment, cwd=folder, **pipes)


@pytest.fixture(scope="module")
def drivers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., dict[str, subprocess.Popen[str]]]]:
    """`drivers(dialect, is_django)` returns the driver of each broker. Only the latest pair runs."""
    latest = {}

    def of(*program: object) -> dict[str, subprocess.Popen[str]]:
        if program not in latest:
            stack.close()
            latest.clear()
            folders = {broker: tmp_path_factory.mktemp(broker) for broker in ("redis", "rowlock")}
            latest[program] = {each: start_driver(stack, folder, each, *program) for each, folder in folders.items()}
        return latest[program]

    with ExitStack() as stack:
        yield of


@pytest.mark.parametrize(("dialect", "is_django", "name"), cases())
def test_it_ends_as_on_redis(drivers, dialect: str, is_django: bool, name: str) -> None:
    # contract: Y2, Y13, Y14, Y15
    if (dialect, name) == ("mariadb", "a_binary_message_can_have_16_mib"):
        pytest.skip("MariaDB's default max_allowed_packet is too small for a message of 16 MiB")
    if is_django and dialect in ("mariadb", "mysql") and not importlib.util.find_spec("MySQLdb"):
        skip_or_fail("mysqlclient isn't installed")  # the driver's process can't skip the test
    both = drivers(dialect, is_django)
    for driver in both.values():
        print(name, file=driver.stdin, flush=True)
    answers = {broker: json.loads(driver.stdout.readline()) for broker, driver in both.items()}
    for broker, answer in answers.items():
        assert answer["seen"] == answer["expected"], "\n".join([f"On {broker}: {answer['seen']}", *answer["logs"]])
