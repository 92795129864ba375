"""`make chaos` catches a broken Rowlock, and leaves somebody's server as it was."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import sqlalchemy as sa

from chaos import probe, tables
from chaos.config import Config
from chaos.history import History
from chaos.rules.ownership import fencing
from mutants.apply import ROOT, mutate
from mutants.catalogue import MUTANTS
from support.own import OwnServer
from support.waiting import wait_until

pytestmark = pytest.mark.timeout(1200)


@contextmanager
def chaos(output: Path, *arguments: str, tree: Path = ROOT) -> Iterator[subprocess.Popen[str]]:
    environment = os.environ | {"PYTHONPATH": f"{tree / 'src'}:{ROOT / 'tests'}", "ROWLOCK_CHAOS_URL": ""}
    command = [sys.executable, "-m", "chaos", f"--output={output}", *arguments]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        try:
            yield run
        finally:
            run.terminate()


# contract: L1
@pytest.mark.slow
@pytest.mark.alone  # its many processes starve other tests
@pytest.mark.databases("postgresql", reason="L1: the checker is the same for all, and this fault needs a network")
def test_the_checker_detects_a_build_without_fencing(own_server: OwnServer, dialect: str, tmp_path: Path) -> None:
    [mutant] = [each for each in MUTANTS if each.name == "renew, settle: id only" and dialect in each.databases]
    shutil.copytree(ROOT / "src", tmp_path / "src")
    with mutate(tmp_path, mutant):
        for seed in range(1, 6):  # a delay must hit a settlement, which also depends on timing
            output = tmp_path / str(seed)
            options = f"--seed={seed}", "--quiet=0", "--only=network-delay", f"--faults={10 * seed}"
            with chaos(output, *options, tree=tmp_path) as run:
                print(run.communicate()[0])
            if any(case.violation for case in fencing.check(History.load(output))):
                assert run.returncode == 1
                return
    pytest.fail("no run noticed that settlements check neither the token nor the lease")


@pytest.mark.databases("postgresql", reason="K2: a run takes long, and the clean-up is the same for all servers")
def test_an_interrupted_run_leaves_a_given_server_unchanged(own_database, dialect: str, tmp_path: Path) -> None:
    engine = sa.create_engine(own_database.sync_url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    databases = sa.text("SELECT datname FROM pg_database")
    with engine.connect() as connection:  # this connection must survive
        before = set(connection.scalars(databases))
        with chaos(tmp_path / "out", f"--url={own_database.url}", "--duration=10m", "--quiet=0") as run:
            assert any(re.search(r"[1-9]\d* faults", line) for line in run.stdout)
            assert len(set(connection.scalars(databases)) - before) == 1
            run.terminate()
            assert "Interrupted" in run.stdout.read()
            assert run.wait() == 130
        assert set(connection.scalars(databases)) == before
        assert sa.inspect(connection).get_table_names() == []


def test_the_probe_sees_no_stall_in_a_worker_that_blocks_itself(tmp_path: Path) -> None:
    def cpu_waits() -> list[float]:
        [log] = tmp_path.glob("effects/*")
        return [json.loads(line)["cpu_wait"] for line in log.read_text().split("\n")[:-1]]

    config = Config(f"sqlite:///{tmp_path}/chaos.db", str(tmp_path), {}, ())
    tables.probes.create(sa.create_engine(config.url, poolclass=sa.NullPool))
    with ExitStack() as cleanup, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as blocked:
        probe.start(config, cleanup)
        (watched := config.workers / f"worker-1.{blocked.pid}").touch()
        wait_until(lambda: len(waits := cpu_waits()) >= 3 and waits[-3] == waits[-1])
        blocked.kill()
        wait_until(lambda: not watched.exists())


def test_an_unreachable_server_is_reported_without_its_password(tmp_path: Path) -> None:
    with chaos(tmp_path, "--url=postgres://ann:hunter2@127.0.0.1:1/shop") as run:
        printed = run.communicate()[0]
    assert run.returncode == 2
    assert "can't create a database for the run on 127.0.0.1" in printed
    assert "hunter2" not in printed
