"""Read a file of settings, or one with a secret. A wrong path, such as a device or a dump, must not fill the memory."""

import errno
from pathlib import Path

MAX_MIB = 16
_MAX_BYTES = MAX_MIB * 1024 * 1024


def read_small_file(path: str | Path) -> str:
    """Return a file's text. Raises `OSError`, also if it is too large, and `UnicodeDecodeError`."""
    with Path(path).open("rb") as file:
        content = file.read(_MAX_BYTES + 1)
    if len(content) > _MAX_BYTES:
        raise OSError(errno.EFBIG, f"it has more than {MAX_MIB} MiB")
    return content.decode("utf-8")
