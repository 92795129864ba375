"""`python -m bench`: everything that the performance page says, measured again here."""

from __future__ import annotations

import argparse
import importlib.metadata
import importlib.util
import shutil
import statistics
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from bench import (
    claims,
    django_backends,
    drain,
    enqueue,
    idle,
    notify,
    pages,
    processes,
    program,
    schedules,
    sweep,
    tables,
)
from bench.everyday import report, scenarios
from bench.everyday.libraries import PEERS
from bench.places import Place, persistent_place, place
from bench.results import Results, read

NOT_ON_MYSQL = ("drain", "enqueue", "claims", "sweep", "tables", "pages")
"""These parts have hand-written SQL for the other three databases only."""
KINDS = ("postgresql", "sqlite", "mariadb", "mysql")
LOOPS = ("asyncio", "uvloop")
SLOTS = (10, 100, 256)
TABLE_SLOTS = 10
BATCHES = (1, 16)


def main(arguments: list[str] | None = None) -> int:
    options = _options(arguments)
    results = Results(options.out, resume=options.resume)
    kinds = [kind for kind in options.database or KINDS if _reachable(kind)]
    if kinds and "everyday" in options.parts:
        _everyday(kinds, options, results)
    for kind in kinds:
        for part in options.parts:
            if kind == "mysql" and part in NOT_ON_MYSQL:
                print(f"mysql: {part} is left out, it has no SQL for MySQL", file=sys.stderr)
            elif part in PART:
                with place(kind) as here:
                    PART[part](here, options, results)
    return 0 if kinds else 1


def _reachable(kind: str) -> bool:
    try:
        with place(kind):
            return True
    except (OSError, SQLAlchemyError, ImportError) as error:
        print(f"{kind}: left out, {type(error).__name__}: {_first_line(error)}", file=sys.stderr)
        return False


def _first_line(error: BaseException) -> str:
    return next(iter(str(error).splitlines()), "")


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parts = ["everyday", *PART]
    parser.add_argument("parts", nargs="*", choices=[*parts, []], help="all if none is named")
    parser.add_argument("--scenario", action="append", choices=scenarios.SCENARIOS, help="of the everyday part")
    parser.add_argument("--library", action="append", choices=["rowlock", *PEERS], help="of the everyday part")
    parser.add_argument("--jobs", type=int, help="of one everyday or django run: 3,000")
    parser.add_argument("--backlog", type=int, default=20_000, help="due rows of one sweep")
    parser.add_argument("--quick", action="store_true", help="a minute's look: small numbers, one round, asyncio alone")
    parser.add_argument("--resume", action="store_true", help="leave out what stands in the results' file already")
    parser.add_argument("--keep", action="store_true", help="keep the database of the pages part, or reuse a kept one")
    parser.add_argument("--database", action="append", choices=KINDS)
    parser.add_argument("--records", type=int, help="of one drain: 20,000")
    parser.add_argument("--rounds", type=int, help="bare and Rowlock in turn, 3; the medians count")
    parser.add_argument("--slots", type=int, action="append", help="10, 100 and 256")
    parser.add_argument("--loop", action="append", choices=LOOPS)
    parser.add_argument("--singles", type=int, help="single enqueues of each kind: 1,000")
    parser.add_argument("--many", type=int, help="of one enqueue_many: 10,000")
    parser.add_argument(
        "--history",
        type=int,
        help="finished jobs for claims and memory: 1,000,000; the pages part has five times as many on a server",
    )
    parser.add_argument("--out", type=Path, default=Path("bench-results.jsonl"))
    options = parser.parse_args(arguments)
    full, quick = (20_000, 3, 1_000, 10_000, 1_000_000, 3_000), (3_000, 1, 100, 2_000, 20_000, 300)
    names = ("records", "rounds", "singles", "many", "history", "jobs")
    for name, number in zip(names, quick if options.quick else full, strict=True):
        if getattr(options, name) is None:
            setattr(options, name, number)
    options.parts = options.parts or parts
    options.slots = options.slots or ([100] if options.quick else list(SLOTS))
    options.loop = options.loop or (["asyncio"] if options.quick else list(LOOPS))
    return options


def _contenders(kinds: list[str], libraries: list[str]) -> list[tuple[str, str]]:
    """Return the pairs of library and database that can run here."""
    pairs = [("rowlock", kind) for kind in kinds if "rowlock" in libraries]
    has_redis = shutil.which("redis-server") and importlib.util.find_spec("redis")
    for peer, kind in PEERS.items():
        if peer not in libraries:
            continue
        if importlib.util.find_spec(peer) and (has_redis if kind == "redis" else kind in kinds):
            pairs.append((peer, kind))
        else:
            print(f"{peer}: left out, it needs its package and {kind}; see docs/performance.md", file=sys.stderr)
    return pairs


def _everyday(kinds: list[str], options: argparse.Namespace, results: Results) -> None:
    contenders = _contenders(kinds, options.library or ["rowlock", *PEERS])
    runs: dict[tuple[str, str, str], list[dict[str, float]]] = {
        (name, library, kind): []
        for library, kind in contenders
        for name in options.scenario or scenarios.SCENARIOS
        if not (kind == "sqlite" and scenarios.SCENARIOS[name].delay_ms)
        and not results.has(kind, "everyday", {"scenario": name, "library": library})
    }
    # Each round runs everything once, so that a busy minute of the machine doesn't hit one library alone.
    for _ in range(options.rounds):
        for (name, library, kind), done in runs.items():
            done.append(scenarios.measure(scenarios.SCENARIOS[name], library, kind, options.jobs))
            if len(done) == options.rounds:
                medians = {figure: statistics.median(run[figure] for run in done) for figure in done[0]}
                text = "   ".join(f"{figure} {report.number(value)}" for figure, value in medians.items())
                row = {**medians, "jobs": options.jobs, "runs": done, "version": importlib.metadata.version(library)}
                of = {"scenario": name, "library": library}
                results.add(kind, "everyday", of, row, f"{name:<12}{library:<14}{text}")
    if options.out.exists():
        options.out.with_suffix(".svg").write_text(report.chart(report.panels(read(options.out))), encoding="utf-8")


def _idle(here: Place, options: argparse.Namespace, results: Results) -> None:
    if not results.has(here.kind, "idle", {}):
        one, many = idle.measure(here, options.singles)
        text = f"{many:.3f} ms a poll with 200 declared jobs, {one:.3f} with one   ratio {one / many:.2f}"
        results.add(here.kind, "idle", {}, {"one_ms": one, "many_ms": many, "ratio": one / many}, text)


def _memory(here: Place, options: argparse.Namespace, results: Results) -> None:
    jobs = options.history
    if not results.has(here.kind, "memory", {"jobs": jobs}):
        early, late = scenarios.memory(here, jobs)
        text = f"{late:.1f} MiB after {jobs:,} jobs, {early:.1f} after {jobs // 100:,}   times {late / early:.2f}"
        row = {"early_mib": early, "late_mib": late, "times": late / early}
        results.add(here.kind, "memory", {"jobs": jobs}, row, text)


def _drain(here: Place, options: argparse.Namespace, results: Results) -> None:
    for loop in options.loop:
        if loop == "uvloop" and importlib.util.find_spec("uvloop") is None:
            print("uvloop is not installed: its drains are left out (pip install 'rowlock[fast]')", file=sys.stderr)
            continue
        for slots in options.slots:
            what = {"slots": slots, "loop": loop}
            if results.has(here.kind, "drain", what):
                continue
            size = {"records": options.records, "slots": slots, "loop": loop}
            row, text = _beside(
                [(drain.bare(here, **size), drain.rowlock(here, **size)) for _ in range(options.rounds)]
            )
            row["records"] = options.records
            text = f"{slots:>3} slots {loop:<7} {text}"
            if row["cpu_us"] is not None:
                text += f"   cpu {row['cpu_us']:.1f} us a record, bare {row['bare_cpu_us']:.1f}"
            results.add(here.kind, "drain", what, row, text)


def _limits(here: Place, options: argparse.Namespace, results: Results) -> None:
    for slots in options.slots:
        what = {limits: {"limits": limits, "slots": slots} for limits in ("limit", "locks")}
        if all(results.has(here.kind, "limits", each) for each in what.values()):
            continue
        size = {"records": options.records, "slots": slots, "loop": "asyncio"}
        rounds = [
            {limits: drain.rowlock(here, **size, limits=limits) for limits in program.LIMITS}
            for _ in range(options.rounds)
        ]
        for limits, each in what.items():
            row: dict[str, Any] = {"records": options.records, **_medians("", [runs[limits] for runs in rounds])}
            row |= _medians("plain_", [runs[""] for runs in rounds])
            row["ratio"] = statistics.median(runs[limits].rate / runs[""].rate for runs in rounds)
            text = f"{limits:<5} {slots:>3} slots {row['rate']:>7,.0f}/s   plain {row['plain_rate']:>7,.0f}/s"
            results.add(here.kind, "limits", each, row, f"{text}   ratio {row['ratio']:.2f}")


def _beside(rounds: list[tuple[drain.Run, drain.Run]]) -> tuple[dict[str, Any], str]:
    """The medians of the bare loop and of Rowlock, and how many times as fast Rowlock is."""
    bare, ours = zip(*rounds, strict=True)
    row: dict[str, Any] = {**_medians("", ours), **_medians("bare_", bare)}
    row["ratio"] = row["rate"] / row["bare_rate"]
    return row, f"{row['rate']:>9,.0f}/s   bare {row['bare_rate']:>9,.0f}/s   ratio {row['ratio']:.2f}"


def _medians(prefix: str, runs: Sequence[drain.Run]) -> dict[str, float | None]:
    cpu = [run.cpu_us for run in runs if run.cpu_us is not None]
    return {
        f"{prefix}rate": statistics.median(run.rate for run in runs),
        f"{prefix}cpu_us": statistics.median(cpu) if cpu else None,
    }


def _enqueue(here: Place, options: argparse.Namespace, results: Results) -> None:
    if all(results.has(here.kind, "enqueue", {"what": name}) for name in ("sync", "async", "keyed", "many")):
        return
    cost = enqueue.measure(here, singles=options.singles, many=options.many)
    for name in ("sync", "async", "keyed"):
        times = cost[name] / cost["bare"]
        text = f"{name:<6} {cost[name] * 1e6:>7,.0f} us   bare {cost['bare'] * 1e6:>6,.0f} us   times {times:.2f}"
        results.add(
            here.kind, "enqueue", {"what": name}, {"seconds": cost[name], "bare": cost["bare"], "times": times}, text
        )
    rate, base = 1 / cost["many"], 1 / cost["bare many"]
    row = {"records": options.many, "seconds": cost["many"], "bare": cost["bare many"], "ratio": rate / base}
    text = f"many   {rate:>7,.0f}/s   bare {base:>7,.0f}/s   ratio {rate / base:.2f}"
    results.add(here.kind, "enqueue", {"what": "many"}, row, text)


def _notify(here: Place, options: argparse.Namespace, results: Results) -> None:
    for transaction in notify.TRANSACTIONS if here.kind == "postgresql" else ():
        if not results.has(here.kind, "notify", what := {"transaction": transaction}):
            base, rate = notify.measure(here, transaction, options.singles, options.rounds)
            text = (
                f"{rate:>7,.0f}/s   without {base:>7,.0f}/s   ratio {rate / base:.2f}   "
                f"{notify.ENQUEUERS} enqueuers, {transaction} transactions"
            )
            results.add(here.kind, "notify", what, {"rate": rate, "base": base, "ratio": rate / base}, text)


def _claims(here: Place, options: argparse.Namespace, results: Results) -> None:
    if all(results.has(here.kind, "claims", {"what": name}) for name in claims.WHAT):
        return
    cost = claims.measure(here.kind, options.history)
    for name in claims.WHAT:
        empty, full = cost[f"{name} empty"], cost[f"{name} full"]
        text = (
            f"{name:<7} {full:.2f} ms with {options.history:,} finished rows, {empty:.2f} without   "
            f"times {full / empty:.2f}"
        )
        row = {"history": options.history, "empty_ms": empty, "full_ms": full, "times": full / empty}
        results.add(here.kind, "claims", {"what": name}, row, text)


def _schedules(here: Place, options: argparse.Namespace, results: Results) -> None:
    if not results.has(here.kind, "schedules", {}):
        cost = schedules.measure(here, options.many, options.many / 1_000, options.rounds)
        text = "   ".join(f"{figure} {value:,.{0 if value >= 100 else 2}f}" for figure, value in cost.items())
        results.add(here.kind, "schedules", {}, cost, text)


def _sweep(here: Place, options: argparse.Namespace, results: Results) -> None:
    of = {"backlog": options.backlog}
    if results.has(here.kind, "sweep", of):
        return
    cost = sweep.measure(here, options.backlog, options.rounds)
    times = cost["beside"] / cost["alone"]
    text = (
        f"{cost['rate']:>7,.0f} rows/s   claims at p99 {cost['alone']:.2f} ms alone, {cost['beside']:.2f} beside   "
        f"times {times:.2f}"
    )
    row = {"rate": cost["rate"], "alone_ms": cost["alone"], "beside_ms": cost["beside"], "times": times}
    results.add(here.kind, "sweep", of, row, text)


def _tables(here: Place, options: argparse.Namespace, results: Results) -> None:
    for form in tables.forms_of(here):
        for batch in BATCHES:
            what = {"form": form, "batch": batch}
            if results.has(here.kind, "tables", what):
                continue
            size = {"records": options.records, "slots": TABLE_SLOTS, "batch": batch}
            row, text = _beside(
                [(tables.bare(here, form, **size), tables.rowlock(here, form, **size)) for _ in range(options.rounds)]
            )
            results.add(here.kind, "tables", what, {**size, **row}, f"{form:<8} by {batch:>2} {text}")


def _processes(here: Place, options: argparse.Namespace, results: Results) -> None:
    said = {
        "slots": "96 slots in 12 processes, not 1",
        "cores": "2 processes, not 1, with 5 ms of CPU a job",
        "snapshot": "the 6th batch beside an old transaction, not the 1st",
    }
    for what in processes.WHAT if here.kind != "sqlite" else processes.WHAT[:2]:
        if not results.has(here.kind, "processes", {"what": what}):
            base, rate = processes.measure(here, what, options.records)
            text = f"{rate:>7,.0f}/s   beside {base:>7,.0f}/s   ratio {rate / base:.2f}   {said[what]}"
            results.add(
                here.kind, "processes", {"what": what}, {"rate": rate, "base": base, "ratio": rate / base}, text
            )


def _pages(here: Place, options: argparse.Namespace, results: Results) -> None:
    records = options.history * (1 if here.kind == "sqlite" else 5)
    if results.has(here.kind, "pages", {"path": "/", "records": records}):
        return
    if options.keep:
        name = f"rowlock_pages_{records}"
        here = persistent_place(here.kind, name)
        print(f"{here.kind}: the database {name} is kept; drop it when you are done", file=sys.stderr)
    for path, ms in pages.measure(here, records).items():
        text = f"{ms:>6.1f} ms with {records:,} records   {path}"
        results.add(here.kind, "pages", {"path": path, "records": records}, {"ms": ms}, text)


def _django(here: Place, options: argparse.Namespace, results: Results) -> None:
    libraries = django_backends.available(here)
    for task in django_backends.TASKS if libraries else ():
        if results.has(here.kind, "django", {"task": task, "library": "rowlock"}):
            continue
        rounds = [
            {name: django_backends.measure(here.kind, name, task, options.jobs) for name in libraries}
            for _ in range(options.rounds)
        ]
        rows = {
            name: {figure: statistics.median(each[name][figure] for each in rounds) for figure in rounds[0][name]}
            for name in libraries
        }
        for name, row in rows.items():
            text = f"{task:<6}{name:<16}{row['rate']:>7,.0f}/s, cpu {row['cpu_us']:>5,.0f} us"
            text += f"   enqueue {row['enqueue_us']:>6,.0f} us, cpu {row['enqueue_cpu_us']:,.0f}"
            text += f"   Rowlock runs {rows['rowlock']['rate'] / row['rate']:.2f} times as many"
            results.add(here.kind, "django", {"task": task, "library": name}, {**row, "jobs": options.jobs}, text)


PART: dict[str, Callable[[Place, argparse.Namespace, Results], None]] = {
    "idle": _idle,
    "memory": _memory,
    "drain": _drain,
    "limits": _limits,
    "enqueue": _enqueue,
    "notify": _notify,
    "claims": _claims,
    "schedules": _schedules,
    "sweep": _sweep,
    "tables": _tables,
    "processes": _processes,
    "pages": _pages,
    "django": _django,
}


if __name__ == "__main__":
    sys.exit(main())
