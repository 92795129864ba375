"""Classify driver errors on Citus."""

from rowlock.store.dialects.postgresql.errors import PostgreSQLErrors

NODE_FAILED = frozenset({"08006", "53300", "57P01", "57P02", "57P03"})
"""The codes with which the coordinator tells an open session that a node is down or full."""


class CitusErrors(PostgreSQLErrors):
    """`dialect.errors` for Citus."""

    def is_failing(self, error: BaseException) -> bool:
        return super().is_failing(error) or self.code(error) in NODE_FAILED
