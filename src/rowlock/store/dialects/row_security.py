"""What row-level security lets the session's user do with a table. Only PostgreSQL has it.

The server skips the rows that a policy hides, without an error, while its ON DELETE actions still reach them. A command
gets the rows that any permissive policy and every restrictive one allow. Conditions are only compared as text.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Policy(NamedTuple):
    """A policy's condition for one of SELECT, INSERT, UPDATE and DELETE."""

    command: str
    is_permissive: bool
    condition: str


@dataclass(frozen=True, slots=True)
class RowSecurity:
    """The policies of a table that apply to the session's user."""

    policies: Sequence[Policy] | None = None
    """None if row-level security is off, or if the user is exempt from it."""

    def denied(self, *commands: str) -> list[str]:
        """Return those of the commands that can't reach any row."""
        return [each for each in commands if not self._allowing(each) or "false" in self._restricting(each)]

    @property
    def shows_every_row(self) -> bool:
        """Whether a SELECT is sure to see all rows."""
        return "true" in self._allowing("SELECT") and not self._restricting("SELECT")

    @property
    def deletes_locked_rows(self) -> bool:
        """Whether a DELETE is sure to reach the rows that the user can lock, which takes both SELECT and UPDATE."""
        locking = ("SELECT", "UPDATE")
        allowing = self._allowing("DELETE")
        is_allowed = "true" in allowing or any(self._allowing(each) <= allowing for each in locking)
        met_conditions = {condition for each in locking for condition in self._restricting(each)}
        return is_allowed and self._restricting("DELETE") <= met_conditions

    def _allowing(self, command: str) -> set[str]:
        if self.policies is None:
            return {"true"}
        return {each.condition for each in self.policies if each.command == command and each.is_permissive} - {"false"}

    def _restricting(self, command: str) -> set[str]:
        policies = self.policies or ()
        return {each.condition for each in policies if each.command == command and not each.is_permissive} - {"true"}
