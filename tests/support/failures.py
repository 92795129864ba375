"""Driver errors for fault injection."""

import sqlalchemy as sa

CODES = {
    "deadlock": ("40P01", 1213, "SQLITE_BUSY_SNAPSHOT"),
    "lock wait": ("55P03", 1205, "SQLITE_BUSY"),
    "disk full": ("53100", 1021, "SQLITE_FULL"),
    "read-only": ("25006", 1290, "SQLITE_READONLY"),
}


class DriverError(Exception):
    """A fake driver exception with the driver's error code."""

    def __init__(self, what: str) -> None:
        self.sqlstate, number, self.sqlite_errorname = CODES[what]
        super().__init__(number, f"{what}: S3CR3T")


def database_error(what: str) -> sa.exc.OperationalError:
    """Build a SQLAlchemy error for one of `CODES`. It contains a secret that must never be shown (S6)."""
    return sa.exc.OperationalError("UPDATE secret", {"payload": "S3CR3T"}, DriverError(what))
