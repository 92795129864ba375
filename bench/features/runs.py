"""Run each row in its own process and database, on this checkout's source and in turn on another's."""

import argparse
import importlib
import json
import os
import pkgutil
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from fnmatch import fnmatchcase
from pathlib import Path

from bench import checkouts
from bench.everyday.network import relayed
from bench.features import report, rows
from bench.features.harness import ROWS, URL
from bench.features.meter import FOLDER, Tally
from bench.features.wire import StatementCounter
from bench.places import place
from bench.results import Results
from bench.servers import SERVERS
from support import own
from support.urls import plain


class RowFailed(Exception):
    """A row's process failed. The message is the end of its output."""


def measure(kinds: list[str], options: argparse.Namespace, results: Results) -> bool:
    """Measure the selected rows on each database that can start. Return whether there was one, and all rows ran."""
    names = _select(options.row or ["*"])
    sources = checkouts.sources(options.against)
    outcomes = []
    for kind in kinds:
        try:
            with _server(kind) as server:
                print(report.header(is_compared=len(sources) > 1), flush=True)
                supported = [name for name in names if kind in (ROWS[name].databases or kinds)]
                outcomes += [_measure_row(name, server, sources, options, results) for name in supported]
        except own.CannotStart as error:
            print(f"{kind}: left out, {error}", file=sys.stderr)
    return bool(outcomes) and all(outcomes)


def _select(patterns: list[str]) -> list[str]:
    for module in pkgutil.iter_modules(rows.__path__):
        importlib.import_module(f"{rows.__name__}.{module.name}")
    names: list[str] = []
    for pattern in patterns:
        matches = [name for name in ROWS if fnmatchcase(name, pattern) or name.startswith(f"{pattern}.")]
        if not matches:
            raise SystemExit(f"No row matches {pattern!r}. The rows are: {', '.join(ROWS)}")
        names += matches
    return list(dict.fromkeys(names))


@contextmanager
def _server(kind: str) -> Generator[own.OwnServer | None]:
    if kind == "sqlite":
        yield None
        return
    server = SERVERS[kind]()
    if kind == "postgresql":
        server.options = ("--shared_preload_libraries=pg_stat_statements",)
    try:
        yield server.start()
    finally:
        server.remove()


def _measure_row(
    name: str, server: own.OwnServer | None, sources: list[Path], options: argparse.Namespace, results: Results
) -> bool:
    kind = server.scheme if server else "sqlite"
    size = max(1, ROWS[name].size // (10 if options.quick else 1))
    of = {"row": name, "size": size, "against": str(sources[1]) if options.against else None}
    if results.has(kind, "features", of):
        return True
    rounds: list[list[report.Costs]] = [[] for _ in sources]
    turns = list(zip(sources, rounds, strict=True))
    floor: list[report.Costs] = []
    try:
        for _ in range(options.rounds):
            for source, done in turns:
                done.append(_run(name, size, server, source))
            turns.reverse()  # so that neither is always first
            if kind == "postgresql" and ROWS[name].floor:
                floor.append(_run(name, size, server, sources[0], is_floor=True))
        if kind == "postgresql":
            for source, done in turns:  # in a run of its own, because the relay would distort the times
                _add_statements(done, _run(name, size, server, source, is_relayed=True))
    except RowFailed as error:
        print(f"{kind}: {name} failed {error}", file=sys.stderr, flush=True)
        return False
    summary = report.summarize(*rounds, floor=floor)
    results.add(kind, "features", of, summary, report.line(name, size, summary))
    return True


def _add_statements(rounds: list[report.Costs], counted: report.Costs) -> None:
    for costs in rounds:
        for size, figures in costs.items():
            figures["statements"] = counted[size]["statements"]


def _run(
    name: str,
    size: int,
    server: own.OwnServer | None,
    source: Path,
    *,
    is_floor: bool = False,
    is_relayed: bool = False,
) -> report.Costs:
    kind = server.scheme if server else "sqlite"
    server_url = plain(server.url) if server else None
    with place(kind, server_url=server_url) as here, tempfile.TemporaryDirectory() as folder, ExitStack() as relay:
        url = here.url
        if is_relayed:
            statements = relay.enter_context(closing(Tally("statements", folder)))
            url = relay.enter_context(relayed(url, new_on_reply=lambda: StatementCounter(statements.add)))
        task = {"row": name, "size": size, "kind": kind, "url": url, "source": str(source), "is_floor": is_floor}
        task |= {"server_url": server_url, "server_pid": server and server.process and server.process.pid}
        Path(folder, "task.json").write_text(json.dumps(task))
        # The hash seed is fixed, so that both sources get the same order of sets.
        env = os.environ | {FOLDER: folder, URL: url, "PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
        with (log := Path(folder, "log")).open("w") as output:
            command = [sys.executable, "-m", "bench.features"]
            done = subprocess.run(command, cwd=checkouts.ROOT, env=env, stdout=output, stderr=output)
        if done.returncode:
            raise RowFailed(f"on {source}:\n{log.read_text()[-2000:]}")
        return json.loads(Path(folder, "costs.json").read_text())
