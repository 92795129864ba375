"""Every clause that a test cites is defined in contributing/specification.md."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLAUSE = r"\b[A-Z]\d{1,2}\b"
# Docstrings, comments, and the reasons of marks and skips.
PROSE = re.compile(r'""".*?"""|# [^\n]*|(?:reason=|skip\()\s*f?"[^"]*"', re.DOTALL)


def test_every_cited_clause_exists() -> None:
    specification = (ROOT / "contributing/specification.md").read_text(encoding="utf-8")
    defined = set(re.findall(rf"^- ({CLAUSE})", specification, re.MULTILINE))
    cited = {
        (path.relative_to(ROOT).as_posix(), clause)
        for path in (ROOT / "tests").rglob("*.py")
        for prose in PROSE.findall(path.read_text(encoding="utf-8"))
        for clause in re.findall(CLAUSE, prose)
    }
    assert cited
    assert sorted((path, clause) for path, clause in cited if clause not in defined) == []
