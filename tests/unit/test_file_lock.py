"""An exclusive file lock across processes (L8)."""

import subprocess
import sys
from pathlib import Path

from rowlock.store.file_lock import FileLock

HOLD = (
    "import sys; sys.modules['filelock'] = None; "  # it is installed only on Windows
    "from pathlib import Path; from rowlock.store.file_lock import FileLock; "
)


def test_one_holder_at_a_time(tmp_path: Path) -> None:
    # contract: L8
    one, other = FileLock(tmp_path / "place"), FileLock(tmp_path / "place")
    assert not one.is_taken()
    assert one.take()
    assert not one.take()
    assert not other.take()
    assert one.is_taken()
    assert other.is_taken()
    one.release()
    assert not other.is_taken()
    assert other.take()
    other.release()


def test_the_lock_is_freed_when_its_process_dies(tmp_path: Path) -> None:
    # contract: L8
    path = tmp_path / "place"
    source = (
        f"{HOLD}place = FileLock(Path({str(path)!r})); assert place.take(); "
        "import os; os.fork() or print('taken', flush=True); sys.stdin.read()"  # the fork outlives the holder
    )
    with subprocess.Popen([sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        assert holder.stdout.readline() == b"taken\n"
        assert FileLock(path).is_taken()
        holder.kill()
        holder.wait()
        place = FileLock(path)
        assert place.take()
        place.release()
