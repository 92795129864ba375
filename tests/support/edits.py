"""Apply the new files and the diffs that a contributors' page shows to a copy of the package."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def apply_example(page_name: str, package: Path) -> None:
    page = (ROOT / page_name).read_text(encoding="utf-8")
    for kind, name, block in re.findall(r"```(python|diff)\n# (\S+)\n(.*?)```", page, re.DOTALL):
        file, lines = package / name, block.splitlines(keepends=True)
        if kind == "python":
            file.parent.mkdir(exist_ok=True)
            file.write_text(block, encoding="utf-8")
        else:
            source = file.read_text(encoding="utf-8")
            context = "".join(line[1:] for line in lines if line.startswith(" "))
            assert source.count(context) == 1, name
            file.write_text(source.replace(context, "".join(line[1:] for line in lines)), encoding="utf-8")
