"""`make mutants` removes each condition of catalogue.py from a copy of the tree, and runs the tests that must fail.

It prints a table, and exits with 1 if a mutant survives.
Arguments select mutants by name, and databases: `make mutants ARGS="rescue sqlite"`.
With `--chaos`, it plants each bug of chaos_catalogue.py instead, and prints the rules of `make chaos` that found it.
To save time, it first tries only the run's phase without faults. `--full` goes straight to the default run.
With `--together`, each word chooses bugs by itself, and one default run has them all.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from chaos.config import QUIET
from mutants import chaos_catalogue
from mutants.apply import ROOT, mutate
from mutants.catalogue import EVERY, MUTANTS, Mutant
from support.suites import DIALECTS

LONGEST_S = 300
COPIED = ("src", "tests", "docs", "mkdocs.yml", "pyproject.toml", "README.md")


def main(words: list[str]) -> int:
    chaos = "--chaos" in words
    databases = [word for word in words if word in chaos_catalogue.EVERY]
    names = [word for word in words if word not in (*databases, "--chaos", "--full", "--together")]
    wanted = list(_wanted_bugs(names, databases) if chaos else _wanted(MUTANTS, names, databases or list(EVERY)))
    if together := chaos and "--together" in words:
        wanted = list(_all_in_one(names, databases))
    if not wanted:
        sys.exit(f"No mutant matches {' '.join(words)!r}.")
    survived = 0
    print(f"{'database':11} {'mutant':66} killed by")
    with tempfile.TemporaryDirectory(prefix="rowlock-mutants-") as folder:
        tree = Path(folder)
        for part in COPIED:
            source = ROOT / part
            copy = shutil.copytree if source.is_dir() else shutil.copy2
            copy(source, tree / part)
        for mutant, database in wanted:
            killer = (
                _rules(tree, mutant, database, full=together or "--full" in words)
                if chaos
                else _killer(tree, mutant, database)
            )
            survived += killer is None
            print(f"{database:11} {mutant.name:66} {killer or 'SURVIVED'}", flush=True)
    print(f"{survived} survived" if survived else "none survived")
    return 1 if survived else 0


def _wanted(mutants: list[Mutant], names: list[str], databases: list[str]) -> Iterator[tuple[Mutant, str]]:
    for mutant in mutants:
        for database in databases:
            if database in mutant.databases and all(name in mutant.name for name in names):
                yield mutant, database


def _wanted_bugs(names: list[str], databases: list[str]) -> Iterator[tuple[Mutant, str]]:
    for bug in chaos_catalogue.BUGS:
        yield from _wanted([bug], names, databases or [bug.databases[0]])


def _all_in_one(names: list[str], databases: list[str]) -> Iterator[tuple[Mutant, str]]:
    for database in databases or chaos_catalogue.EVERY[:1]:
        bugs = [bug for bug in chaos_catalogue.BUGS if database in bug.databases and any(n in bug.name for n in names)]
        if changes := tuple(change for bug in bugs for change in bug.changes):
            yield Mutant("; ".join(bug.name for bug in bugs), (database,), (), changes), database


def _rules(tree: Path, mutant: Mutant, database: str, *, full: bool) -> str | None:
    """Return the rules that a chaos run reports as violated, or None. The run's folder stays in chaos-out/."""
    environment = os.environ | {"PYTHONPATH": f"{tree / 'src'}:{tree / 'tests'}", "ROWLOCK_CHAOS_URL": ""}
    command = [sys.executable, "-B", "-m", "chaos", f"--target={database}"]
    if mutant.name.startswith("celery:"):
        command, full = [*command, "--celery"], True
    elif all(name.startswith("saga:") for name in mutant.name.split("; ")):
        command, full = [*command, "--sagas"], True
    with mutate(tree, mutant):
        for options in ([],) if full else ([f"--duration={QUIET}"], []):
            run = subprocess.run(
                [*command, *options], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
            )
            if not (report := re.search(r"^Report: (.+)", run.stdout, re.MULTILINE)):
                raise SystemExit(f"{mutant.name}, {database}: no report\n{run.stdout[-2_000:]}{run.stderr[-2_000:]}")
            if failed := re.findall(r"^FAILED [\d, ]+(\w+):", run.stdout, re.MULTILINE):
                return f"{', '.join(failed)} ({'without faults, ' if options else ''}{Path(report[1]).parent.name})"
    return None


def _killer(tree: Path, mutant: Mutant, database: str) -> str | None:
    """Return the first test that fails, or None if all pass. Exit with an error if the tests can't run."""
    environment = {**os.environ, "PYTHONPATH": str(tree / "src"), "PYTHONDONTWRITEBYTECODE": "1"}
    left_out = " or ".join(["slow", *(each for each in DIALECTS if each != database)])  # unit tests have no database
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-m", f"not ({left_out})", "-p", "no:cacheprovider"]
    with mutate(tree, mutant):
        try:
            run = subprocess.run(
                [*command, *mutant.tests],
                cwd=tree,
                env=environment,
                capture_output=True,
                text=True,
                timeout=LONGEST_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return f"nothing ended within {LONGEST_S} s"
    failed = re.search(r"^(?:FAILED|ERROR) \S+?::(.+?)(?: - |$)", run.stdout, re.MULTILINE)
    if run.returncode == 0:
        return None
    if run.returncode != 1 or failed is None:
        raise SystemExit(
            f"{mutant.name}, {database}: the tests did not run\n{run.stdout[-2_000:]}{run.stderr[-2_000:]}"
        )
    return failed[1]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
