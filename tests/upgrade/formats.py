"""The stored formats. Each migration makes a new one, and none ever changes, because users' databases don't."""

import hashlib
from dataclasses import dataclass
from pathlib import Path

KINDS = ("sqlite", "postgresql", "mariadb", "mysql")
CHECKSUMS = {
    "initial": "96bb3c049d283e08921ba5ed3f5bc15741f073a1611c13d4ea0d880c6022b7fb",
    "step_checks": "52593afef1c9225cff86b353daebdfdaabcd4d4b666fc8959d783e215539caf2",
    "running_rows": "f4f682a0c6991477b554467a6769de1e8526a36324a39f8e87cbdbff4de581b3",
    "key_index": "f7ef7155b7f684f09668927db5172380568abf53ea38c91cebc2467e1feef72d",
}
"""By the format's last migration: `initial` for 0.1.0, and `key_index` for 0.2.0. Only ever add a line."""


@dataclass(frozen=True)
class Format:
    """The databases that were stored when `migration` was the newest."""

    migration: str

    @property
    def folder(self) -> Path:
        return Path(__file__).with_name("0.1.0" if self.migration == "initial" else self.migration)

    def statements(self, kind: str) -> list[str]:
        return self._text(kind).split(";\n\n")

    def checksum(self) -> str:
        return hashlib.sha256("".join(map(self._text, KINDS)).encode()).hexdigest()

    def _text(self, kind: str) -> str:
        return (self.folder / f"{kind}.sql").read_text(encoding="utf-8")
