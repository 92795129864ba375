"""`make bench` runs every measurement on each database, and can resume."""

import importlib
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import xml.etree.ElementTree as ET
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from support.installed import skip_or_fail
from support.zygote import run_python

pytestmark = pytest.mark.timeout(300)

ROOT = Path(__file__).parents[2]
SMALL = (
    "--library=rowlock",
    "--jobs=100",
    "--rounds",
    "1",
    "--singles",
    "40",
    "--many",
    "1000",
    "--history",
    "5000",
)
NOWHERE = "postgresql://nobody@127.0.0.1:1/nothing"


def bench(folder: Path, *arguments: str, timeout: float = 280, **env: str) -> subprocess.CompletedProcess[str]:
    return run_python("-m", "bench", "--out", folder / "out.jsonl", *arguments, folder=ROOT, timeout=timeout, **env)


def rows(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "out.jsonl").read_text().splitlines()]


@pytest.mark.rest
def test_an_interrupted_benchmark_resumes(tmp_path: Path) -> None:
    parts = ("--database", "sqlite", "steps", "memory")
    first = bench(tmp_path, "--quick", *SMALL, *parts)
    assert first.returncode == 0, first.stderr
    found = rows(tmp_path)
    assert len(first.stdout.splitlines()) == len(found)
    kept = [line for line in (tmp_path / "out.jsonl").read_text().splitlines(keepends=True) if '"steps"' not in line]
    (tmp_path / "out.jsonl").write_text("".join(kept) + '{"database": "sql')
    again = bench(tmp_path, "--quick", "--resume", *SMALL, *parts)
    assert again.returncode == 0, again.stderr
    assert [line.split()[:2] for line in again.stdout.splitlines()] == [["sqlite", "steps"]]


@pytest.mark.rest
def test_one_command_measures_everything(tmp_path: Path) -> None:
    done = bench(tmp_path, "--quick", *SMALL, "--database", "sqlite")
    assert done.returncode == 0, done.stderr
    found = rows(tmp_path)
    assert {"path": "/", "records": 5000} in [row["of"] for row in found if row["part"] == "pages"]
    assert [(row["part"], row["of"]) for row in found if row["part"] != "pages"] == [
        *(
            ("everyday", {"scenario": name, "library": "rowlock"})
            for name in (
                "backlog",
                "backlog-200",
                "io",
                "steady-200",
                "random-20",
                "transaction",
                "light-0",
                "light-20",
            )
        ),
        ("memory", {"jobs": 5000}),
        ("steps", {"library": "rowlock"}),
        *(("preload", {"contender": name}) for name in ("preload", "no-preload")),
    ]

    (tmp_path / "assets").mkdir()
    (tmp_path / "is-it-for-me").mkdir()
    page = Path(shutil.copy(ROOT / "docs/is-it-for-me/performance.md", tmp_path / "is-it-for-me"))
    published = run_python("-m", "bench.everyday.report", tmp_path / "out.jsonl", tmp_path, folder=ROOT)
    assert published.returncode == 0, published.stderr
    chart = (tmp_path / "out.svg").read_text()
    assert (tmp_path / "assets/performance.svg").read_text() == chart
    title, name, figure, *_ = (each.text or "" for each in ET.fromstring(chart).findall("{*}text"))
    assert name == "Rowlock, SQLite"
    assert float(figure.replace(",", "")) == pytest.approx(found[1]["jobs_per_s"], abs=0.5)
    assert all(words in chart for words in ("An idle worker's CPU time", "90th percentile", "in your transaction"))
    assert f"| {title} | {figure} |" in page.read_text()


@pytest.mark.rest
def test_publishing_fills_the_other_tables(tmp_path: Path) -> None:
    runs = [[{"jobs_per_s": 601, "enqueues_per_s": 602}, {"jobs_per_s": 701, "enqueues_per_s": 702}]]
    figures = {"step_cpu_ms": 901, "fan_out_cpu_ms": 903, "child_ms": 905, "wake_up_ms": 907}
    ranges = {f"{name}_low": low for name, low in figures.items()}
    ranges |= {f"{name}_high": low + 1 for name, low in figures.items()}
    found = [
        {"part": "everyday", "of": {"scenario": "io", "library": "rowlock"}, "jobs_per_s": 1},
        {"part": "celery", "of": {"pool": "prefork", "work_ms": 0, "chains": False}, "runs": runs},
        *(
            {"part": "features", "of": {"row": name}, "tenfold": {"per_s": rate}}
            for name, rate in (("locks.busy_lock", 802), ("enqueue.many", 803), ("locks.many_locks", 801))
        ),
        {"part": "steps", "of": {"library": "dbos"}, **ranges},
    ]
    lines = (json.dumps(row | {"at": 0, "database": "postgresql"}) for row in found)
    (tmp_path / "out.jsonl").write_text("\n".join(lines))
    (tmp_path / "assets").mkdir()
    (tmp_path / "is-it-for-me").mkdir()
    page = Path(shutil.copy(ROOT / "docs/is-it-for-me/performance.md", tmp_path / "is-it-for-me"))
    published = run_python("-m", "bench.everyday.report", tmp_path / "out.jsonl", tmp_path, folder=ROOT)
    assert published.returncode == 0, published.stderr
    expected = ("601 | 701", "602 | 702", "801 | 802", "901 to 902", "907 to 908")
    assert all(f"| {cells} |" in page.read_text() for cells in expected)


@pytest.mark.rest
def test_a_kept_database_is_loaded_once(tmp_path: Path) -> None:
    script = (
        "import sys; from bench import pages, places; pages.PATHS = ()\n"
        "for _ in range(2): pages.measure(places.persistent_place('sqlite', sys.argv[1]), 100, times=1)"
    )
    command = [sys.executable, "-c", script, tmp_path / "kept"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    with closing(sqlite3.connect(tmp_path / "kept.db")) as conn:
        assert conn.execute("SELECT count(*) FROM rowlock_job").fetchone() == (100,)


@pytest.mark.rest
def test_a_server_that_is_missing_is_left_out(tmp_path: Path) -> None:
    two = ("--database", "postgresql", "--database", "sqlite")
    done = bench(tmp_path, "--quick", *SMALL, *two, "memory", ROWLOCK_TEST_POSTGRES_URL=NOWHERE)
    assert done.returncode == 0, done.stderr
    assert "postgresql: left out, OperationalError" in done.stderr
    assert {row["database"] for row in rows(tmp_path)} == {"sqlite"}
    alone = bench(tmp_path, "--quick", *SMALL, *two[:2], "memory", ROWLOCK_TEST_POSTGRES_URL=NOWHERE)
    assert alone.returncode == 1


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_each_database_gets_its_measurements(tmp_path: Path, kind: str) -> None:
    done = bench(tmp_path, *SMALL, "--database", kind, timeout=1100)
    if f"{kind}: left out" in done.stderr and os.environ.get("CI") != "true":
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    found = rows(tmp_path)
    parts = {"everyday", "memory", "steps", "pages", "preload"}
    parts |= {"postgresql": {"notify", "snapshot", "startup", "tenants"}, "mariadb": {"snapshot"}}.get(kind, set())
    parts |= set() if kind == "sqlite" else {"idle-tenants"}
    assert {row["part"] for row in found} == parts
    assert all(row[figure] > 0 for row in found for figure in ("p50_ms", "jobs_per_s", "cpu_ms_per_s") if figure in row)


@pytest.mark.slow
def test_the_overload_part_counts_jobs_and_draws_a_chart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    options = "--quick", "--library=rowlock", "--workers=1", "--rate=100", f"--out={tmp_path / 'out.jsonl'}"
    subprocess.run([sys.executable, "-m", "bench", "overload", *options], cwd=ROOT, check=True)
    [row] = rows(tmp_path)
    assert row["jobs"] > 0
    assert (row["duplicates"], row["dead"], row["unfinished"]) == (0, 0, 0)
    assert f">{row['jobs']:,}<" in (tmp_path / "out.overload.svg").read_text()


@pytest.mark.rest
@pytest.mark.parametrize(
    "change", [{}, {"jobs": 89}, {"duplicates": 1}, {"dead": 1}, {"unfinished": 1}, {"logins_per_minute": 2.5}]
)
def test_a_missed_aim_fails_the_overload_part(tmp_path: Path, change: dict[str, float]) -> None:
    good = {"jobs": 90, "duplicates": 0, "dead": 0, "unfinished": 0, "logins": 9, "logins_per_minute": 2}
    with (tmp_path / "out.jsonl").open("w") as file:
        for library, row in {"rowlock": good | change, "procrastinate": good | {"jobs": 100}}.items():
            of = {"library": library, "workers": 1, "rate": 8, "quick": False}
            print(json.dumps({"database": "postgresql", "part": "overload", "of": of, **row}), file=file)
    done = bench(tmp_path, "overload", "--resume", "--workers=1", "--rate=8", PYTHONPATH=str(ROOT / "tests"))
    assert done.returncode == done.stdout.count("MISSED") == len(change), done.stderr


@pytest.mark.parametrize(
    ("rate", "alone", "peer", "change", "missed"),
    [
        (8, 200, 100, {}, 0),
        (8, 201, 100, {}, 1),
        (8, 200, 101, {}, 1),
        (15, 200, 101, {}, 1),
        (30, 200, 200, {}, 0),
        (30, 200, 201, {}, 1),
        (8, 200, 100, {"duplicates": 1, "dead": 1}, 2),
    ],
)
def test_the_aims_of_three_workers(
    rate: int, alone: int, peer: int, change: dict[str, int], missed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(ROOT)
    overload = importlib.import_module("bench.overload.report")
    figures = {
        ("rowlock", 3, rate): {"jobs": 200, "duplicates": 0, "dead": 0, "unfinished": 0} | change,
        ("rowlock", 1, rate): {"jobs": alone},
        ("procrastinate", 3, rate): {"jobs": peer},
    }
    assert [verdict for verdict, _ in overload.verdicts(figures, 3, rate)].count("MISSED") == missed


@pytest.mark.slow
def test_sizing_measures_cpu_and_log_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    command = [sys.executable, "-m", "bench.sizing", "--database=postgresql", "--jobs=2000"]
    _header, *lines = subprocess.check_output(command, cwd=ROOT, text=True).replace(",", "").splitlines()
    assert [line.split()[1] for line in lines] == ["bulk", "single"]
    for line in lines:
        server_us, enqueuer_us, _worker_us, log_bytes = map(float, line.split()[2:])
        assert min(server_us, enqueuer_us) > 0
        assert log_bytes > 500


def test_the_snapshot_report_labels_a_run_that_was_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT)
    for folder in ("assets", "is-it-for-me"):
        (tmp_path / folder).mkdir()
    page = Path(shutil.copy(ROOT / "docs/is-it-for-me/performance.md", tmp_path / "is-it-for-me"))
    same = {"at": 0, "database": "postgresql", "part": "snapshot", "version": "1.0", "limit_s": 70}
    of = {"old_transaction": True, "locked_percent": 0, "jobs": 100_000}
    runs = {"rowlock": [(2_000, 1)] * 50, "pgqueuer": [(2_000, 4)] * 5 + [(500, 6)]}
    lines = [json.dumps(same | {"of": of | {"library": name}, "batches": each}) for name, each in runs.items()]
    (tmp_path / "out.jsonl").write_text("\n".join(lines))
    importlib.import_module("bench.snapshot.report").publish(tmp_path / "out.jsonl", tmp_path)
    stopped = "PgQueuer 1.0, stopped after 70 s at 10,500 jobs"
    assert f"| Rowlock | 2,000 | 2,000 | 2,000 | 2,000 |\n| {stopped} | 500 |  |  | 250 |" in page.read_text()
    assert stopped in ET.parse(tmp_path / "assets/snapshot.svg").getroot().itertext()


@pytest.mark.rest
def test_startup_is_compared_with_celery_and_another_checkout(tmp_path: Path) -> None:
    other = shutil.copytree(ROOT / "src/rowlock", tmp_path / "other/src/rowlock")
    (other / "extra.py").touch()
    with (other / "__init__.py").open("a") as file:
        file.write("import rowlock.extra\n")
    done = bench(tmp_path, "startup", "--quick", "--database=postgresql", f"--against={tmp_path / 'other'}")
    if "left out" in done.stderr:
        skip_or_fail(done.stderr)
    assert done.returncode == 0, done.stderr
    found = {row["of"]["row"]: row for row in rows(tmp_path)}
    for name in "setup_modules", "orm_modules":
        assert found[name]["other"] == found[name]["rowlock"] + 1
    for name in "setup_modules", "orm_modules", "first_enqueue_ms", "worker_cpu_ms":
        assert min(found[name]["rowlock"], found[name]["celery"]) > 0
    assert found["setup_sqlalchemy_modules"]["celery"] == 0
    assert done.stdout.count("ratio") == 2 * len(found)


def features(folder: Path, *arguments: str, timeout: float = 280) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "bench", "features", "--quick", f"--out={folder / 'out.jsonl'}", *arguments]
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=timeout)


@pytest.mark.rest
def test_a_feature_is_compared_with_another_checkout(tmp_path: Path) -> None:
    other = shutil.copytree(ROOT / "src/rowlock", tmp_path / "other/src/rowlock")
    with (other / "model/jobs/job.py").open("a") as file:
        file.write("_once = Job.enqueue\nJob.enqueue = lambda job, n: [_once(job, n), _once(job, n)]\n")
    done = features(tmp_path, "--database=sqlite", "--row=enqueue.single", f"--against={tmp_path / 'other'}")
    assert done.returncode == 0, done.stderr
    [row] = rows(tmp_path)
    assert (row["usual"]["statements"], row["tenfold"]["statements"]) == (1, 1)
    assert row["ratios"]["statements"] == [0.5]
    assert "0.50 (0.50 to 0.50)" in done.stdout


@pytest.mark.rest
def test_rows_of_features_are_picked_by_name(tmp_path: Path) -> None:
    names = ["jobs.plain", "workflows.child", "django.backlog", "dashboard.failures_dead"]
    done = features(tmp_path, "--database=sqlite", *(f"--row={name}" for name in names), "--row=tables")
    assert done.returncode == 0, done.stderr
    assert [row["of"]["row"] for row in rows(tmp_path)] == [*names, "tables.lease"]
    assert all(row["tenfold"][figure] > 0 for row in rows(tmp_path) for figure in ("statements", "cpu_ms"))
    unknown = features(tmp_path, "--database=sqlite", "--row=lock")
    assert unknown.returncode == 1
    assert "locks.busy_lock" in unknown.stderr


@pytest.mark.parametrize("chunk", [1, 7, 1000])
def test_statements_are_counted_however_the_replies_are_split(monkeypatch: pytest.MonkeyPatch, chunk: int) -> None:
    monkeypatch.syspath_prepend(ROOT)
    counted: list[None] = []
    read = importlib.import_module("bench.features.wire").StatementCounter(lambda: counted.append(None))
    messages = [(b"R", b""), (b"C", b"BEGIN"), (b"N", b""), (b"D", b"CE"), (b"C", b"SELECT 1"), (b"E", b"")]
    replies = b"N" + b"".join(kind + (len(body) + 4).to_bytes(4) + body for kind, body in messages)
    for start in range(0, len(replies), chunk):
        read(replies[start : start + chunk])
    assert len(counted) == 3


@pytest.mark.rest
def test_a_locked_job_is_counted_on_the_wire_and_compared_with_its_floor(tmp_path: Path) -> None:
    done = features(tmp_path, "--database=postgresql", "--row=locks.busy_lock")
    if "postgresql: left out" in done.stderr and os.environ.get("CI") != "true":
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    [row] = rows(tmp_path)
    assert row["tenfold"]["statements"] >= 7  # with each claim's BEGIN and COMMIT
    assert row["of_floor"] > 0


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_every_row_of_features_runs(tmp_path: Path, kind: str) -> None:
    done = features(tmp_path, f"--database={kind}", timeout=1700)
    if f"{kind}: left out" in done.stderr and os.environ.get("CI") != "true":
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    costs = {row["of"]["row"]: row["tenfold"] for row in rows(tmp_path)}
    assert costs["enqueue.single"]["statements"] == pytest.approx(1, abs=0.1)
    assert (costs["jobs.plain"]["server_ms"] > 0) == (kind != "sqlite")
