"""The time zone and the SQL mode with which each session of a test begins, if the environment names them.

A server that the tests didn't start keeps its settings. PostgreSQL takes the zone as a default of the test's database.
MariaDB and MySQL have only global defaults, so the tests start their own servers.
"""

import os

ZONE = os.environ.get("ROWLOCK_TEST_SESSION_ZONE", "")
"""A name such as Asia/Kathmandu."""
SQL_MODE = os.environ.get("ROWLOCK_TEST_SQL_MODE", "")
"""Modes that MariaDB and MySQL add to their default ones, such as ANSI_QUOTES."""
