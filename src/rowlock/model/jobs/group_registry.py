"""The job groups of this process. A handler process looks up its job here."""

import weakref
from collections.abc import Sequence
from typing import Any, Protocol

from rowlock.model.helpers.source_location import Site
from rowlock.model.jobs.job import Job


class RegisteredGroup(Protocol):
    """The part of `JobGroup` that the core reads."""

    _site: Site

    @property
    def jobs(self) -> Sequence[Job[Any, Any]]:
        """The declared jobs."""
        ...

    @property
    def app(self) -> object | None:
        """The application that has included the group."""
        ...


_groups: weakref.WeakSet[RegisteredGroup] = weakref.WeakSet()


def register_group(group: RegisteredGroup) -> None:
    """Remember a group until it is garbage collected."""
    _groups.add(group)


def registered_groups() -> list[RegisteredGroup]:
    """Return all groups in source order."""
    return sorted(_groups, key=lambda group: group._site)
