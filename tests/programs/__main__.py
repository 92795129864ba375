"""Run the programs of some seeds. Print the broken rules, and how many cases each rule has met."""

import argparse
import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import sqlalchemy as sa

from programs.drawing import draw
from programs.report import Report
from programs.runner import run
from support import compiled, own, servers
from support.databases import SQLite, make_database
from support.suites import DIALECTS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m programs", description=__doc__)
    parser.add_argument("seed", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="how many programs to run")
    parser.add_argument("--database", choices=DIALECTS, default="sqlite")
    parser.add_argument("--trace", action="store_true", help="print all that happens")
    arguments = parser.parse_args()
    gc.set_threshold(20_000)  # saves time, as in tests/conftest.py
    report = Report(arguments.database)
    with _engine(arguments.database) as engine:
        for seed in range(arguments.seed, arguments.seed + arguments.count):
            program = draw(seed)
            history = run(program, engine)
            if arguments.trace:
                print(*program.declarations, *history.events, sep="\n")
            report.judge(seed, history)
    for name, count in report.cases.items():
        print(f"{count:7} {name}")
    print("\n".join(report.failures) or "All rules have held.")
    return 1 if report.failures else 0


@contextmanager
def _engine(dialect: str) -> Iterator[sa.Engine]:
    """Yield an engine for a temporary database, on the server that the tests would use."""
    with ExitStack() as ending:
        # As in tests/conftest.py: the test kit creates engines for each program, so they must be cheap.
        monkeypatch = ending.enter_context(pytest.MonkeyPatch.context())
        compiled.share_statements(monkeypatch)
        monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
        if dialect == "sqlite":
            folder = ending.enter_context(tempfile.TemporaryDirectory(dir=own.scratch()))
            database = SQLite(Path(folder, "programs.db"))
        else:
            server = servers.find(dialect)
            ending.callback(server.close)
            database = make_database(server, dialect)
            ending.callback(database.clear)
        engine = sa.create_engine(database.sync_url)
        ending.callback(engine.dispose)
        yield engine


if __name__ == "__main__":
    sys.exit(main())
