"""Find a login's password as libpq does: https://www.postgresql.org/docs/current/libpq-pgpass.html

asyncpg has its own lookup. But it keeps the backslashes of escapes, strips spaces, and takes an empty variable for a
value. So the sync calls would log in, and the worker wouldn't.
"""

import getpass
import os
import re
import stat
import sys
from pathlib import Path

from sqlalchemy.engine import URL

from rowlock.store.dialects.connector import option_values

_FIELD = r"((?:\\.|[^:\\])*)"
_LINE = re.compile(":".join([_FIELD] * 4) + r":((?:\\.?|[^:\\])*)")
"""Host, port, database, user and password."""


def find_password(url: URL) -> str | None:
    """Return the password for a URL without one, from `PGPASSWORD` or from the password file."""
    if password := os.environ.get("PGPASSWORD"):
        return password
    for line in _read_lines():
        if not line.startswith("#") and (match := _LINE.match(line)):
            *fields, password = match.groups()
            if all(
                field == "*" or _unescape(field) in values for field, values in zip(fields, _login_of(url), strict=True)
            ):
                return _unescape(password)
    return None


def _login_of(url: URL) -> list[set[str]]:
    """Return the values that a line may have for the host, the port, the database and the user."""

    def option(name: str, in_url: object, variable: str) -> str:
        return str(next(iter(option_values(url, name)), None) or in_url or os.environ.get(variable, ""))

    host = option("host", url.host, "PGHOST") or "localhost"
    port = option("port", url.port, "PGPORT") or "5432"
    if host_and_port := re.fullmatch(r"([^:]+):(\d+)", host):  # SQLAlchemy accepts ?host=db:5433
        host, port = host_and_port.groups()
    user = option("user", url.username, "PGUSER") or getpass.getuser()
    database = url.database or os.environ.get("PGDATABASE") or user
    # To libpq, only its default socket folder is localhost. That folder depends on its build, so any one counts.
    return [{host, "localhost"} if host.startswith("/") else {host}, {port}, {database}, {user}]


def _read_lines() -> list[str]:
    """Return the lines of the password file. Like libpq, ignore a file that other users can access."""
    is_windows = sys.platform == "win32"
    default = "~/AppData/Roaming/postgresql/pgpass.conf" if is_windows else "~/.pgpass"
    try:
        path = Path(os.environ.get("PGPASSFILE") or default).expanduser()
        is_private = is_windows or not path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
        return path.read_text("utf-8", "replace").split("\n") if is_private and path.is_file() else []
    except OSError, RuntimeError:  # there is no such file, or no home directory
        return []


def _unescape(field: str) -> str:
    return re.sub(r"\\(.)", r"\1", field)
