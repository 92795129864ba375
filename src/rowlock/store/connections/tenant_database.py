"""A tenant schema: an entry of `database.<name>.schemas`, which shares its parent database's connections."""

from sqlalchemy import Engine
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from rowlock.store.connections.database import Database, Use
from rowlock.store.connections.loop_engine import LoopEngine


def tenant_name(database: str, schema: str) -> str:
    """Return a tenant schema's name in `app.databases`, such as "default.t7"."""
    return database + "." + schema  # an f-string would insert the name of a `(str, Enum)` member, not its value


class TenantDatabase(Database):
    """A schema with its own installation of Rowlock's tables. It has its own caches, and no connection pool.

    Create it before `parent` connects.
    """

    def __init__(self, parent: Database, schema: str) -> None:
        super().__init__(
            tenant_name(parent.name, schema),
            parent.target,
            clock=parent.clock,
            pool=parent.pool,
            wait_ms=parent.wait_ms,
            pooler=parent.pooler,
            notify=parent.notify,
            features=parent.features,
            schema=schema,
        )
        self.parent = parent
        self.declared_name = parent.name
        self.tenant = schema
        self._renews = parent._renews  # noqa: SLF001 - the same attribute of the base class
        parent.share_connections(self)

    def clone(self) -> Database:
        """Return a copy that shares a separate connection pool with the clones of the other schemas."""
        assert self.schema is not None
        return TenantDatabase(self.parent.clone(), self.schema)

    def engine(self) -> Engine:
        """Return the shared sync engine."""
        return self.parent.engine()

    def block_engine(self) -> Engine:
        """Return the shared engine for `begin`."""
        return self.parent.block_engine()

    def _loop_engine(self, use: Use) -> LoopEngine:
        return self.parent._loop_engine(use)  # noqa: SLF001 - the same method of the base class

    async def _dispose(self, only: AsyncEngine | None = None) -> None:
        await self.parent._dispose(only)  # noqa: SLF001 - the same method of the base class
