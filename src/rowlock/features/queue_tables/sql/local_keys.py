"""In-memory advisory locks for SQLite, where only one process consumes the tables that use them.

As on the other databases, all queue tables of a database share one key namespace.
"""

from collections.abc import Container


class LocalKeys:
    """One worker's locked keys in one database, grouped by queue table."""

    def __init__(self) -> None:
        self._tables: list[TableKeys] = []

    def part(self, held: Container[str]) -> TableKeys:
        """Start tracking one queue table's locked keys. `held` contains the claim tokens of its running rows."""
        self._tables.append(table := TableKeys(self, held))
        return table

    def is_free(self, key: str) -> bool:
        """Whether no running record has this key."""
        return not any(table.has(key) for table in self._tables)


class TableKeys:
    """The keys of one queue table's records. A key is taken for as long as its record is running."""

    def __init__(self, keys: LocalKeys, held: Container[str]) -> None:
        self._keys = keys
        self._held = held
        self._token_by_key: dict[str, str] = {}
        self._new_tokens: set[str] = set()
        """The tokens of the latest claim, whose rows may not be registered as running yet."""

    def forget_ended(self) -> None:
        """Free the keys of records that have ended. Call this before each claim."""
        self._new_tokens = set()
        self._token_by_key = {key: token for key, token in self._token_by_key.items() if token in self._held}

    def take(self, key: str, token: str) -> None:
        """Mark a free key as locked by the claim with this token."""
        self._new_tokens.add(token)
        self._token_by_key[key] = token

    def is_free(self, key: str | None) -> bool:
        """Whether a record with this key can be claimed. None means no key."""
        return key is None or self._keys.is_free(key)

    def has(self, key: str) -> bool:
        """Whether a claimed or running row of this table holds this key."""
        token = self._token_by_key.get(key)
        return token is not None and (token in self._held or token in self._new_tokens)
