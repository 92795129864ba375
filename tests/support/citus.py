"""Databases on a Citus cluster, and its statements on plain PostgreSQL."""

from __future__ import annotations

import pytest
import sqlalchemy as sa

from support.urls import sync_url

VARIABLE = "ROWLOCK_TEST_CITUS_URL"
SCHEMA = "main"
"""The default schema of a test database, because Citus can't distribute `public`."""


def _connect(url: sa.URL) -> sa.Connection:
    return sa.create_engine(sync_url(url), isolation_level="AUTOCOMMIT", poolclass=sa.NullPool).connect()


def run(url: sa.URL, *statements: str) -> list[sa.Row]:
    """Run statements in autocommit. Return the rows of the last."""
    with _connect(url) as conn:
        results = [conn.execute(sa.text(statement)) for statement in statements]
        return list(results[-1]) if results[-1].returns_rows else []


def nodes(url: sa.URL) -> list[sa.URL]:
    """Return the URLs of the cluster's servers, the coordinator first."""
    found = run(url, "SELECT nodename, nodeport FROM pg_dist_node WHERE groupid > 0 ORDER BY groupid")
    return [url, *(url.set(host=row.nodename, port=row.nodeport) for row in found)]


def create_database(url: sa.URL, name: str) -> sa.URL:
    """Create a database on each server, and connect them to a cluster."""
    for node in nodes(url):
        run(node, f"CREATE DATABASE {name} TEMPLATE template0 ENCODING 'UTF8'")
        run(node.set(database=name), "CREATE EXTENSION citus")
    created = url.set(database=name)
    # Adding a node updates its roles, which fails if another test process does the same.
    with _connect(url) as lock:
        lock.exec_driver_sql("SELECT pg_advisory_lock(hashtext('citus_add_node'))")
        run(
            created,
            f"SELECT citus_set_coordinator_host('{url.host}', {url.port or 5432})",
            *(f"SELECT citus_add_node('{node.host}', {node.port})" for node in nodes(url)[1:]),
        )
    reset(created)
    return created


def reset(url: sa.URL) -> None:
    """Empty a database. Its default schema and all new ones are distributed."""
    schemas = run(
        url, "SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|citus|columnar|information_schema|public)'"
    )
    run(
        url,
        *(f'DROP SCHEMA "{row.nspname}" CASCADE' for row in schemas),
        f"CREATE SCHEMA {SCHEMA}",
        f"SELECT citus_schema_distribute('{SCHEMA}')",
        "SET citus.enable_ddl_propagation = off",
        f"ALTER DATABASE {url.database} RESET ALL",
        f"ALTER DATABASE {url.database} SET search_path = {SCHEMA}",
        f"ALTER DATABASE {url.database} SET citus.enable_schema_based_sharding = on",
    )


def drop_database(url: sa.URL, name: str) -> None:
    for node in nodes(url):
        run(node, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")


def move(url: sa.URL, schema: str, mode: str = "block_writes") -> sa.URL:
    """Move a schema to another node, and return that node."""
    [now] = run(
        url,
        "SELECT nodename, nodeport FROM pg_dist_shard JOIN pg_dist_shard_placement USING (shardid)"
        f" WHERE logicalrelid = CAST('{schema}.rowlock_job' AS regclass)",
    )
    to = next(node for node in nodes(url)[1:] if (node.host, node.port) != tuple(now))
    run(url, f"SELECT citus_schema_move('{schema}', '{to.host}', {to.port}, '{mode}')")
    return to


def imitate(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process send the statements for Citus to plain PostgreSQL, except those that read Citus's catalog."""
    from rowlock.store.dialects.citus import queries
    from rowlock.store.dialects.postgresql import connector

    monkeypatch.setattr(connector, "_has_citus", lambda _: True)
    monkeypatch.setattr(queries, "FIRST_SHARD", "SELECT 0, false")
    monkeypatch.setattr(queries, "PLACEMENTS", "SELECT 1 WHERE false")
