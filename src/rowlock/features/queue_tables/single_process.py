"""Let only one process serve the queue tables of an SQLite file that use advisory locks. Refuse a second one."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from rowlock.errors import StartRefused
from rowlock.store.database import Database
from rowlock.store.sessions.file_lock import FileLock


class SingleProcessLock:
    """The right to serve subscriptions with advisory locks. `names` has these subscriptions by database.

    Only SQLite needs this, because it can't lock keys. Elsewhere, `take` does nothing.
    """

    def __init__(self, names: Mapping[str, Sequence[str]], databases: Mapping[str, Database]) -> None:
        self._places = [
            (databases[name], FileLock(path), keyed)
            for name, keyed in names.items()
            if keyed and (path := databases[name].dialect.place_of_keys(databases[name])) is not None
        ]
        self._taken = False
        self.is_needed = bool(self._places)
        """Whether only one process can run this program's worker."""

    def take(self) -> None:
        """Take the right until `give_back` or the end of the process. Raises `StartRefused` if another worker has
        it."""
        if self._taken:
            return
        self._taken = True
        for db, place, keyed in self._places:
            if not place.take(f"{os.getpid()}"):
                holder = place.read()
                self.give_back()
                raise StartRefused(_refusal(db, holder, keyed))

    def give_back(self) -> None:
        """Let another process have the right."""
        for _, place, _ in self._places:
            place.give_back()
        self._taken = False


def _refusal(db: Database, holder: str, keyed: Sequence[str]) -> str:
    who = "another process"
    if holder.isdecimal():
        who = "another worker of this process" if int(holder) == os.getpid() else f"process {holder}"
    these = ", ".join(map(repr, keyed))
    return (
        f"database {db.name!r}: {who} already serves queue tables with claim=AdvisoryLock(…) in {db.url.database!r}, "
        f"so this one can't serve {these}. {db.dialect.label} has no locks on keys: one worker keeps them in memory. "
        f"Stop the other worker, or leave these tables to it and name the rest with --queue. With PostgreSQL, MySQL "
        f"or MariaDB, any number of processes can serve them"
    )
