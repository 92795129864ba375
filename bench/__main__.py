"""`python -m bench`: everything that the performance page says, measured again here."""

import argparse
import importlib.metadata
import importlib.util
import os
import shutil
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from sqlalchemy.exc import SQLAlchemyError

from bench import checkouts, django_backends, idle_tenants, notify, pages, preload, startup, steps, tenants
from bench.everyday import report, scenarios
from bench.everyday.libraries import PEERS, POOL
from bench.overload import report as overload
from bench.places import Place, persistent_place, place
from bench.results import Results, read
from bench.snapshot import report as snapshot_report
from bench.snapshot import runs as snapshot
lazy from bench.features import runs
lazy from bench.overload.cells import LIBRARIES, Cell, measure

KINDS = ("postgresql", "sqlite", "mariadb", "mysql")
WITH_OWN_SERVERS = ("features", "overload")


def main(arguments: list[str] | None = None) -> int:
    options = _options(arguments)
    results = Results(options.out, resume=options.resume)
    has_missed = "overload" in options.parts and not _overload(options, results)
    has_missed |= "features" in options.parts and not _features(options, results)
    if set(options.parts) <= set(WITH_OWN_SERVERS):
        return int(has_missed)
    kinds = [kind for kind in options.database or KINDS if _reachable(kind)]
    if kinds and "everyday" in options.parts:
        _everyday(kinds, options, results)
    for kind in kinds:
        for part in options.parts:
            if part in PART:
                with place(kind) as here:
                    PART[part](here, options, results)
    return 0 if kinds and not has_missed else 1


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
    libraries = sorted({*PEERS, *snapshot.LIBRARIES})
    parser.add_argument(
        "parts", nargs="*", choices=[*parts, *WITH_OWN_SERVERS], help="all but features and overload if none is named"
    )
    parser.add_argument("--row", action="append", help="of the features part: a name, a subject or a pattern with *")
    parser.add_argument("--against", type=Path, help="another checkout, on which features and startup run in turn")
    parser.add_argument("--scenario", action="append", choices=scenarios.SCENARIOS, help="of the everyday part")
    parser.add_argument("--library", action="append", choices=libraries, help="of everyday, overload and snapshot")
    parser.add_argument(
        "--locked-percent",
        type=int,
        default=0,
        choices=range(101),
        metavar="0..100",
        help="of the snapshot part's jobs",
    )
    parser.add_argument("--rate", action="append", type=int, choices=overload.RATES, help="of the overload part")
    parser.add_argument("--workers", action="append", type=int, choices=overload.WORKERS, help="of the overload part")
    parser.add_argument("--jobs", type=int, help="of one everyday, django or celery run: 3,000")
    parser.add_argument("--quick", action="store_true", help="a minute's look: small numbers, one round")
    parser.add_argument("--resume", action="store_true", help="leave out what stands in the results' file already")
    parser.add_argument("--keep", action="store_true", help="keep the database of the pages part, or reuse a kept one")
    parser.add_argument("--database", action="append", choices=KINDS)
    parser.add_argument(
        "--rounds",
        type=int,
        help="of all contenders in turn: 3, or 1 for features alone, or 5 for startup alone",
    )
    parser.add_argument(
        "--singles",
        type=int,
        help="enqueues of the notify part: 1,000; fewer shorten several others",
    )
    parser.add_argument(
        "--many",
        type=int,
        help="jobs for each rate of the snapshot part: 10,000; it runs ten times as many",
    )
    parser.add_argument(
        "--history",
        type=int,
        help="finished jobs for memory: 1,000,000; the pages part has five times as many on a server",
    )
    parser.add_argument("--out", type=Path, default=Path("bench-results.jsonl"))
    options = parser.parse_args(arguments)
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.row and "features" not in options.parts:
        parser.error("--row needs the part features")
    if options.against and not {"features", "startup"} & set(options.parts):
        parser.error("--against needs the part features or startup")
    if options.parts == ["features"] and not options.against:
        options.rounds = options.rounds or 1
    if options.parts == ["startup"] and not options.quick:
        options.rounds = options.rounds or 5
    full, quick = (3, 1_000, 10_000, 1_000_000, 3_000), (1, 100, 2_000, 20_000, 300)
    names = ("rounds", "singles", "many", "history", "jobs")
    for name, number in zip(names, quick if options.quick else full, strict=True):
        if getattr(options, name) is None:
            setattr(options, name, number)
    options.parts = options.parts or parts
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
            print(
                f"{peer}: left out, it needs its package and {kind}; see contributing/performance.md",
                file=sys.stderr,
            )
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


def _features(options: argparse.Namespace, results: Results) -> bool:
    return runs.measure(options.database or list(KINDS), options, results)


def _overload(options: argparse.Namespace, results: Results) -> bool:
    """Return whether no aim was missed. Procrastinate's figures may come from an earlier run in the same file."""
    contenders = _contenders(["postgresql"], [name for name in options.library or LIBRARIES if name in LIBRARIES])
    cells = {
        Cell(library, workers, rate): {"library": library, "workers": workers, "rate": rate, "quick": options.quick}
        for workers in options.workers or overload.WORKERS
        for rate in options.rate or overload.RATES
        for library, _ in contenders
    }
    if not cells:
        raise SystemExit("The overload part runs only rowlock and, if it is installed, procrastinate.")
    if missing := [cell for cell, of in cells.items() if not results.has("postgresql", "overload", of)]:
        rows = measure(missing, options.out.with_suffix(".logs"), scale=0.05 if options.quick else 1)
        for cell, row in zip(missing, rows, strict=True):
            text = f"{cell.library:<14}workers {cell.workers}   rate {cell.rate:>3}   "
            text += "   ".join(f"{figure} {value:g}" for figure, value in row.items())
            version = importlib.metadata.version(cell.library)
            results.add("postgresql", "overload", cells[cell], {**row, "version": version}, text)
    figures = overload.latest(options.out, quick=options.quick)
    options.out.with_suffix(".overload.svg").write_text(overload.chart(figures), encoding="utf-8")
    if options.quick:  # its pause is shorter than any timeout, so it proves no aim
        return True
    ours = [cell for cell in cells if cell.library == "rowlock"]
    verdicts = [(cell, *each) for cell in ours for each in overload.verdicts(figures, cell.workers, cell.rate)]
    for cell, verdict, text in verdicts:
        print(f"{verdict:<8}workers {cell.workers}, {cell.rate:>3} requests a second: {text}")
    return all(verdict != "MISSED" for _, verdict, _ in verdicts)


def _memory(here: Place, options: argparse.Namespace, results: Results) -> None:
    jobs = options.history
    if not results.has(here.kind, "memory", {"jobs": jobs}):
        early, late = scenarios.memory(here, jobs)
        text = f"{late:.1f} MiB after {jobs:,} jobs, {early:.1f} after {jobs // 100:,}   times {late / early:.2f}"
        row = {"early_mib": early, "late_mib": late, "times": late / early}
        results.add(here.kind, "memory", {"jobs": jobs}, row, text)


def _notify(here: Place, options: argparse.Namespace, results: Results) -> None:
    for transaction in notify.TRANSACTIONS if here.kind == "postgresql" else ():
        if not results.has(here.kind, "notify", what := {"transaction": transaction}):
            base, rate = notify.measure(here, transaction, options.singles, options.rounds)
            text = (
                f"{rate:>7,.0f}/s   without {base:>7,.0f}/s   ratio {rate / base:.2f}   "
                f"{notify.ENQUEUERS} enqueuers, {transaction} transactions"
            )
            results.add(here.kind, "notify", what, {"rate": rate, "base": base, "ratio": rate / base}, text)


def _steps(here: Place, options: argparse.Namespace, results: Results) -> None:
    for library in steps.available(here):
        if not results.has(here.kind, "steps", {"library": library}):
            scale = min(1, options.singles / 1_000)
            cost = steps.measure(here.kind, library, scale, options.rounds)
            medians = [figure for figure in cost if not figure.endswith(("_low", "_high"))]
            text = "   ".join(f"{figure} {cost[figure]:,.2f}" for figure in medians)
            results.add(here.kind, "steps", {"library": library}, cost, f"{library:<9}{text}")


def _snapshot(here: Place, options: argparse.Namespace, results: Results) -> None:
    jobs = 10 * options.many
    for run in snapshot.available(here.kind, options.library, options.locked_percent):
        if not results.has(here.kind, "snapshot", of := run._asdict() | {"jobs": jobs}):
            row = snapshot.measure(here.kind, run, jobs) | {"version": importlib.metadata.version(run.library)}
            rates = " ".join(f"{rate:,.0f}" for _, rate in snapshot_report.rates(row["batches"], options.many))
            name = snapshot_report.label({"database": here.kind, "of": of, **row})
            results.add(here.kind, "snapshot", of, row, f"{name}: {rates} a second, for each {options.many:,} jobs")


def _pages(here: Place, options: argparse.Namespace, results: Results) -> None:
    if here.kind == "mysql":
        print("mysql: pages is left out, it has no SQL for MySQL", file=sys.stderr)
        return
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


def _tenants(here: Place, options: argparse.Namespace, results: Results) -> None:
    schemas = 4 if options.singles < 1_000 else 200
    if here.kind == "postgresql" and not results.has(here.kind, "tenants", {"path": "/", "schemas": schemas}):
        for path, ms in tenants.measure(here, schemas).items():
            text = f"{ms:>7.1f} ms with {schemas} schemas   {path}"
            results.add(here.kind, "tenants", {"path": path, "schemas": schemas}, {"ms": ms}, text)


def _idle_tenants(here: Place, options: argparse.Namespace, results: Results) -> None:
    is_quick = options.singles < 1_000
    schemas = 4 if is_quick else 1_000 if here.kind == "postgresql" else 200
    if here.kind != "sqlite" and not results.has(here.kind, "idle-tenants", {"schemas": schemas}):
        with idle_tenants.created(here, schemas) as names:
            cost = idle_tenants.measure(here, names, idle_s=1 if is_quick else idle_tenants.IDLE_S)
        results.add(here.kind, "idle-tenants", {"schemas": schemas}, cost, idle_tenants.describe(cost, schemas))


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


def _celery(here: Place, options: argparse.Namespace, results: Results) -> None:
    """Run the same Celery program on Rowlock and on Redis: empty tasks with each pool, tasks of 20 ms, and chains."""
    on_redis = _contenders([], [name for name in options.library or PEERS if name == "celery"])
    cases = ("prefork", 0, False), ("threads", 0, False), ("prefork", 20, False), ("prefork", 0, True)
    for pool, work_ms, is_chained in cases if on_redis else ():
        if results.has(here.kind, "celery", what := {"pool": pool, "work_ms": work_ms, "chains": is_chained}):
            continue
        contenders = [("celery-on-rowlock", here.kind), *on_redis]
        scenario = scenarios.Scenario(declared=20, work_ms=work_ms, is_chained=is_chained)
        with mock.patch.dict(os.environ, {POOL: pool}):
            rounds = [
                [scenarios.measure(scenario, *each, options.jobs) for each in contenders] for _ in range(options.rounds)
            ]
        rate, base = (statistics.median(run["jobs_per_s"] for run in runs) for runs in zip(*rounds, strict=True))
        delay = statistics.median(ours["enqueues_per_s"] / theirs["enqueues_per_s"] for ours, theirs in rounds)
        name = "chains" if is_chained else pool
        text = f"{name:<8}{work_ms:>3} ms {rate:>7,.0f}/s   on Redis {base:>7,.0f}/s   ratio {rate / base:.2f}"
        row = {"rate": rate, "base": base, "ratio": rate / base, "delay_ratio": delay}
        row |= {"jobs": options.jobs, "runs": rounds}
        results.add(here.kind, "celery", what, row, f"{text}   of delay {delay:.2f}")


def _celery_memory(here: Place, options: argparse.Namespace, results: Results) -> None:
    """Measure the memory of the same large Celery program on Rowlock and on Redis, with the pool prefork."""
    on_redis = _contenders([], [name for name in options.library or PEERS if name == "celery"])
    if on_redis and sys.platform == "linux" and not results.has(here.kind, "celery-memory", {}):
        mib, base = (scenarios.large_program(*each) for each in [("celery-on-rowlock", here.kind), *on_redis])
        text = f"{mib:,.0f} MiB (PSS)   on Redis {base:,.0f} MiB   ratio {mib / base:.2f}"
        results.add(here.kind, "celery-memory", {}, {"mib": mib, "base": base, "ratio": mib / base}, text)


def _preload(here: Place, options: argparse.Namespace, results: Results) -> None:
    on_redis = _contenders([], [name for name in options.library or PEERS if name == "celery"])
    for contender, kind in [("preload", here.kind), ("no-preload", here.kind), *on_redis]:
        if sys.platform == "linux" and not results.has(here.kind, "preload", of := {"contender": contender}):
            runs = [preload.measure(contender, kind) for _ in range(options.rounds)]
            row = {figure: statistics.median(run[figure] for run in runs) for figure in runs[0]}
            text = f"{contender:<11}first job {row['first_job_ms']:>6,.0f} ms   {row['mib']:>5,.0f} MiB (PSS)"
            results.add(here.kind, "preload", of, {**row, "runs": runs, "imports": preload.IMPORTS}, text)


def _startup(here: Place, options: argparse.Namespace, results: Results) -> None:
    sources = checkouts.sources(options.against)
    against = str(sources[1]) if options.against else None
    rows = {row: {"row": row, "against": against} for row in startup.ROWS}
    missing = [row for row, of in rows.items() if not results.has(here.kind, "startup", of)]
    if here.kind == "postgresql" and missing:
        on_redis = _contenders([], [name for name in options.library or PEERS if name == "celery"])
        figures = startup.measure(here, sources, options.rounds, has_celery=bool(on_redis))
        for row in missing:
            values = {name: each[row] for name, each in figures.items()}
            results.add(here.kind, "startup", rows[row], values, startup.line(row, values))


PART: dict[str, Callable[[Place, argparse.Namespace, Results], None]] = {
    "memory": _memory,
    "notify": _notify,
    "steps": _steps,
    "snapshot": _snapshot,
    "pages": _pages,
    "tenants": _tenants,
    "idle-tenants": _idle_tenants,
    "django": _django,
    "celery": _celery,
    "celery-memory": _celery_memory,
    "preload": _preload,
    "startup": _startup,
}


if __name__ == "__main__":
    sys.exit(main())
