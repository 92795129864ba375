"""A file system that a test can fill."""

import errno
import os
import shutil
import subprocess
from pathlib import Path


class CannotMount(Exception):
    """This user or system can't mount a tmpfs."""


class RamDisk:
    """A tmpfs on the new folder `folder`, which belongs to the owner of its parent. Raises CannotMount."""

    def __init__(self, folder: Path, megabytes: int) -> None:
        self.folder, self._size = folder, megabytes << 20
        self._filler = folder / "filler"
        folder.mkdir()
        owner = folder.parent.stat()
        options = f"size={self._size},mode=700,uid={owner.st_uid},gid={owner.st_gid}"
        done = subprocess.run(["mount", "-t", "tmpfs", "-o", options, "rowlock-test", folder], capture_output=True)
        if done.returncode:
            folder.rmdir()
            raise CannotMount(f"mounting a tmpfs needs root on Linux: {os.fsdecode(done.stderr).splitlines()[0]}")

    def fill(self) -> None:
        """Fill the disk to the last byte. It shrinks first, so that this takes little memory."""
        self._resize(min(self._size, shutil.disk_usage(self.folder).used + (64 << 20)))
        with self._filler.open("ab", buffering=0) as file:
            for size in (1 << 16, 1 << 9, 1):
                try:
                    while file.write(b"x" * size) == size:
                        pass
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def free(self) -> None:
        self._filler.unlink()
        self._resize(self._size)

    def unmount(self) -> None:
        subprocess.run(["umount", "-l", self.folder], check=True)

    def _resize(self, size: int) -> None:
        subprocess.run(["mount", "-o", f"remount,size={size}", self.folder], check=True)
