"""The versions of jobs that a worker can run."""

import hashlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from rowlock.model.payload.fingerprint import without_marks
from rowlock.model.settings.settings import JobSettings


class JobVersion(NamedTuple):
    """A job's name (or alias) and the fingerprint of an input type. A worker must know both to run a record."""

    job: str
    fingerprint: str


class ByVersion[K: tuple[str, str], R](dict[K, R]):
    """A dict by job name and fingerprint. The entry of a signature also stands for each call with that signature."""

    def __missing__(self, version: K) -> R:
        if version not in self:
            raise KeyError(version)
        return self[_signature_of(version)]

    def __contains__(self, version: Any) -> bool:
        return super().__contains__(version) or super().__contains__(_signature_of(version))

    def get(self, version: K, default: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the entry of this version or of its signature, else `default`."""
        return self[version] if version in self else default


def _signature_of(version: tuple[str, str]) -> Any:
    return version[0], without_marks(version[1])


class VersionSet:
    """The job versions that a worker can run, and the lease of each in ms. Equal sets have the same `id`."""

    def __init__(self, lease_ms: Mapping[tuple[str, str], int]) -> None:
        self.lease_ms: Mapping[tuple[str, str], int] = ByVersion(lease_ms)
        content = sorted((*version, lease) for version, lease in lease_ms.items())
        self.id = hashlib.sha256(ascii(content).encode()).hexdigest()[:32]
        seconds = [each / 1000 for each in lease_ms.values()] or [1.0]  # an empty set claims nothing
        self.lease_range_s = min(seconds), max(seconds)

    def __len__(self) -> int:
        return len(self.lease_ms)


class KnownJob(NamedTuple):
    """A job that this application declares. `names` has the job's name followed by its aliases."""

    names: tuple[str, ...]
    lease_ms: int | None
    """The lease duration, which must exceed the job's timeout. None if that check doesn't apply."""
    runs: bool = True
    """Whether this application has the job's handler."""
    timeout_max_ms: int = JobSettings().timeout_max_ms
    schema: str | None = None
    """The payload schema of the job's present signature."""
    command: str | None = None
    """The command of the job's host. None if Rowlock's own worker runs it."""
