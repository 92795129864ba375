"""The sources of Rowlock that `--against` compares."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def sources(against: Path | None) -> list[Path]:
    """Return this checkout's source, and then the other's, if there is one."""
    return [ROOT / "src", *([_source_of(against)] if against else [])]


def _source_of(checkout: Path) -> Path:
    for folder in (checkout / "src", checkout):
        if (folder / "rowlock/__init__.py").exists():
            return folder.resolve()
    raise SystemExit(f"{checkout} has no source of Rowlock. Pass a checkout, or its folder src.")
