"""Prepares a directory and the articles, runs the demo, and cleans up."""

import os
import re
import shutil
import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from rowlock.demo.markdown_reader import DemoError, Story, read_stories
from rowlock.demo.screen import Screen
lazy from rowlock.demo import live
lazy from rowlock.web.serve import require_web_extra

OWN = Path(__file__).parent / "articles"
"""The articles that ship with the package."""
FEWEST = 3
"""The demo needs three articles: one that fails, one whose worker is killed, and one with an embargo."""
LEFTOVERS = ("newsroom.db", "sample-shop.db", "worker-a.log", "worker-b.log", "pages")


def show(inputs: Sequence[Path], output: Path | None) -> int:
    """Run the demo. Return 0, or 1 if one of its final checks fails.

    `inputs` are folders and files of Markdown. If there are none, the demo takes its own articles. The database, the
    pages and the logs stay in `output`. Without it they are in a temporary directory, which is deleted.
    Raises DemoError.
    """
    read, notes = _read(inputs)
    screen = Screen()
    with _home(output) as home:
        screen.title("Rowlock's newsroom", f"{len(read)} articles, two workers, one SQLite file")
        for note in notes:
            screen.text(f"         {note}")
        os.environ["ROWLOCK_DEMO_HOME"] = str(home)
        from rowlock.demo.scenario import Scenario  # noqa: PLC0415 - its program reads that variable

        passed = Scenario(home, screen).run(read)
        for lock_file in home.glob("newsroom.db-rowlock-worker-*"):  # the demo ends before the next heartbeat
            lock_file.unlink(missing_ok=True)
    if output is not None:
        screen.text(f"\nThe pages: {home / 'pages' / 'index.html'}\nThe tables: {home / 'newsroom.db'}")
    return 0 if passed else 1


def show_dashboard(output: Path | None) -> None:
    """Serve the dashboard of a live shop until Ctrl-C. The arguments are those of `show`. Raises StartRefused."""
    require_web_extra()
    screen = Screen()
    with _home(output) as home, suppress(KeyboardInterrupt):
        live.run(home, screen)
    if output is not None:
        screen.text(f"\nThe tables: {home / 'sample-shop.db'}")


def _read(inputs: Sequence[Path]) -> tuple[list[Story], list[str]]:
    if missing := [path for path in inputs if not path.exists()]:
        raise DemoError(
            f"--input {missing[0]}: there is no such file or folder. Pass a Markdown file, or a folder of them."
        )
    read, notes = read_stories(inputs or [OWN])
    if not read:
        raise DemoError(
            f"--input {', '.join(map(str, inputs))}: no Markdown file was found. Pass a folder with *.md files."
        )
    if len(read) < FEWEST:
        notes.append(f"the demo needs {FEWEST} articles, so it added {FEWEST - len(read)} of Rowlock's own")
        read = read_stories([*inputs, OWN])[0][:FEWEST]
    return read, notes


@contextmanager
def _home(output: Path | None) -> Generator[Path]:
    """Create the demo's directory, with an empty `pages` in it. Nothing is deleted but what an earlier demo left."""
    if output is None:
        home = Path(tempfile.mkdtemp(prefix="rowlock-demo-"))
    else:
        home = output.absolute()
        _emptied(home)
    (home / "pages").mkdir()
    keep = output is not None
    try:
        yield home
    except Exception:
        keep = keep or any(home.glob("worker-*.log"))  # the logs say what happened
        raise
    finally:
        if not keep:
            shutil.rmtree(home, ignore_errors=True)


def _is_leftover(name: str) -> bool:
    """Return whether an earlier demo has left this file. If it was interrupted, a database has files beside it."""
    return re.sub(r"-(wal|shm|rowlock-worker-.*)$", "", name) in LEFTOVERS


def _emptied(home: Path) -> None:
    if home.exists() and not home.is_dir():
        raise DemoError(f"--output {home} is not a directory. Pass a new or empty directory.")
    home.mkdir(parents=True, exist_ok=True)
    names = {path.name for path in home.iterdir()}
    if others := sorted(name for name in names if not _is_leftover(name)):
        raise DemoError(f"--output {home} has other files in it, such as {others[0]}. Pass a new or empty directory.")
    for name in names:
        path = home / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()
