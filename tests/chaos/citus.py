"""A Citus cluster whose schemas move between its nodes."""

import os
import secrets
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import sqlalchemy as sa

from chaos.causes import ABANDONED_FOR
from chaos.faults import Fault
from chaos.targets import Target
from support import citus, own

TENANTS = ("tenant_a", "tenant_b")
TRIES = 5


class Citus(Target):
    """A new database on the cluster in $ROWLOCK_TEST_CITUS_URL, with jobs in three distributed schemas."""

    settings = {"schema": citus.SCHEMA, "schemas": TENANTS}
    pause = 6.0

    def start(self, cleanup: ExitStack, logs: Path) -> sa.URL:
        if not (given := os.environ.get(citus.VARIABLE)):
            raise own.CannotStart(f"set {citus.VARIABLE} to the coordinator of a Citus cluster with two nodes")
        url, name = sa.make_url(given), f"rowlock_chaos_{secrets.token_hex(4)}"
        cleanup.callback(citus.drop_database, url, name)
        self._url = citus.create_database(url, name)
        return self._url

    def after_migration(self) -> None:
        """Let the checker see one installation: ids are unique, and bare table names lead to views of all schemas."""
        for number, tenant in enumerate(TENANTS, start=1):
            citus.run(self._url, f"SELECT setval('{tenant}.rowlock_job_id_seq', {number * 10**9})")
        for row in citus.run(self._url, f"SELECT tablename FROM pg_tables WHERE schemaname = '{TENANTS[0]}'"):
            parts = (f"SELECT * FROM {schema}.{row.tablename}" for schema in (citus.SCHEMA, *TENANTS))
            citus.run(self._url, f"CREATE VIEW public.{row.tablename} AS {' UNION ALL '.join(parts)}")
        citus.run(
            self._url,
            "SET citus.enable_ddl_propagation = off",
            f"ALTER DATABASE {self._url.database} SET search_path = public, {citus.SCHEMA}",
        )

    def prepare_application(self, engine: sa.Engine) -> None:
        """End its abandoned transactions, or a move would wait for ever. Rowlock has to end its own."""

        @sa.event.listens_for(engine, "connect")
        def limit_idle_time(connection: Any, _record: object) -> None:
            connection.execute(f"SET idle_in_transaction_session_timeout = '{ABANDONED_FOR:.0f}s'")
            connection.commit()

    def faults(self) -> dict[str, Fault]:
        return {
            "schema-move-blocking": partial(self._move, "block_writes"),
            "schema-move-online": partial(self._move, "force_logical"),
        }

    def omissions(self) -> list[str]:
        return ["No database crashes and no full disk: the cluster is yours."]

    def _move(self, mode: str, random: Random) -> str | None:
        schema = random.choice((citus.SCHEMA, *TENANTS))
        for _ in range(TRIES):
            try:
                node = citus.move(self._url, schema, mode)
            except sa.exc.DBAPIError as error:
                # A transaction can lock tables in another order than the move. And Citus refuses a move until it has
                # dropped the copies that the previous one left on that node.
                if "deadlock" not in str(error) and "orphaned shard" not in str(error):
                    raise
            else:
                return f"{schema} moved to {node.host}:{node.port}"
        return None
