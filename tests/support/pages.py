"""Run the code of a documentation page in the current folder: `python -m support.pages PAGE`.

Blocks of one page run in order and share one namespace. ```python is executed (top-level `await` works); the `$ ` lines
of ```console and ```shell go to bash and must end with 0. A comment before a block changes that:

    <!-- docs: skip REASON -->       not run
    <!-- docs: file PATH -->         written to this file instead, in any language; later blocks can import or read it
    <!-- docs: append PATH -->       added at the end of this file
    <!-- docs: exit CODE -->         the commands end with this code
    <!-- docs: until TEXT -->        the command runs until it prints this, gets SIGTERM, and must then end with 0
    <!-- docs: raises NAME -->       the block ends with this exception
    <!-- docs: output worker -->     in the tutorial, the running worker prints these lines; see kill/test_tutorial.py

Readers don't see these comments. So a file's name is also in the first line of its block, or for JSON in the text.

Guides show no tests. They are proven in three ways:

    job.state  # => "pending"        the expression must be reached, and equal this literal
    <!-- docs: output above -->      the block before has printed these lines, in this order, and maybe more
    <!-- docs: check NAME -->        needs no block, and calls this function of the page's module in support/checks/
"""

import ast
import asyncio
import importlib
import importlib.util
import inspect
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from types import ModuleType

from support.waiting import wait_until
from support.zygote import ZYGOTE, Forked

_FENCE = re.compile(r"^(?P<indent> *)(?P<fence>`{3,}|~{3,})(?P<language>[\w+-]*)")
_MARKER = re.compile(r"^\s*<!-- docs: (?P<verb>skip|file|append|exit|until|raises|output|check) (?P<rest>.+?) *-->\s*$")
_RESULT = re.compile(r"# => (.+)")
_RUN = ("python", "console", "shell")
BOUND = 60  # seconds for one command


class BadPage(Exception):
    """A code block didn't do what the page says."""


@dataclass(frozen=True)
class Block:
    language: str
    code: str
    line: int  # the number of its first line of code in the page, counted from 1
    verb: str | None = None
    rest: str = ""

    def save(self, folder: Path) -> None:
        """Write a `file` block, or add an `append` block without its first line, which only names the file."""
        path = folder / self.rest
        path.parent.mkdir(parents=True, exist_ok=True)
        code = self.code
        if self.verb == "append":
            code = path.read_text(encoding="utf-8") + "\n\n" + code.partition("\n")[2]
        path.write_text(code, encoding="utf-8")


def blocks(text: str) -> Iterator[Block]:
    """Return the fenced blocks that have a marker or a runnable language, and an empty block for each check."""
    lines = text.splitlines()
    number, marker = 0, None
    while number < len(lines):
        line = lines[number]
        number += 1
        if found := _MARKER.match(line):
            marker = found
            if found["verb"] == "check":
                yield Block("", "", number, "check", found["rest"])
                marker = None
        elif fence := _FENCE.match(line):
            first, closing = number, re.compile(rf"^ *{fence['fence']}`*~*\s*$")
            while number < len(lines) and not closing.match(lines[number]):
                number += 1
            code = "\n".join(one.removeprefix(fence["indent"]) for one in lines[first:number]) + "\n"
            number += 1
            if marker or fence["language"] in _RUN:
                verb, rest = (marker["verb"], marker["rest"]) if marker else (None, "")
                yield Block(fence["language"], code, first + 1, verb, rest)
            marker = None
        elif line.strip():
            if "<!-- docs:" in line:
                raise BadPage(f"line {number}: not a marker that is known: {line.strip()}")
            marker = None


def tutorial(root: Path) -> list[Path]:
    """Return the tutorial's chapters in the order of the menu."""
    menu = (root / "mkdocs.yml").read_text(encoding="utf-8")
    return [root / "docs" / name for name in re.findall(r"tutorial/\S+", menu)]


def commands(code: str) -> list[str]:
    """Return the `$ ` lines, joining backslash continuations."""
    found: list[str] = []
    goes_on = False
    for line in code.splitlines():
        if goes_on:
            found[-1] += "\n" + line
        elif line.startswith("$ "):
            found.append(line[2:])
        else:
            continue
        goes_on = line.endswith("\\")
    return found


def checks_of(page: Path) -> dict[str, Callable[[ModuleType], None]]:
    """Return the functions of the page's module in support/checks/, by name."""
    name = f"support.checks.{page.stem.replace('-', '_')}"
    if importlib.util.find_spec(name) is None:
        return {}
    functions = inspect.getmembers(importlib.import_module(name), inspect.isfunction)
    return {key: function for key, function in functions if function.__module__ == name}


def require_lines(block: Block, printed: str, where: str) -> None:
    """Raise BadPage unless the block's lines were printed, in their order."""
    remaining = printed
    for line in block.code.splitlines():
        if line not in remaining:
            raise BadPage(f"{where}: {line!r} is missing or out of order in:\n{printed}")
        remaining = remaining.partition(line)[2]


class Results(ast.NodeTransformer):
    """The results that a block's `# =>` comments state. It wraps their expressions in calls of `compare`."""

    def __init__(self, source: str, page: str) -> None:
        self.page = page
        found = ((number, _RESULT.search(line)) for number, line in enumerate(source.splitlines(), 1))
        self.stated = {number: ast.literal_eval(match[1]) for number, match in found if match}
        self.unchecked = set(self.stated)

    def visit_Expr(self, node: ast.Expr) -> ast.Expr:
        if node.end_lineno in self.stated:
            node.value = ast.Call(ast.Name("_compare", ast.Load()), [node.value, ast.Constant(node.end_lineno)], [])
        return ast.fix_missing_locations(node)

    def compare(self, value: object, line: int) -> None:
        self.unchecked.discard(line)
        if value != self.stated[line]:
            raise BadPage(f"{self.page}:{line}: the result is {value!r}, not {self.stated[line]!r}")


class Page:
    """The state of a page while its blocks run."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # A module, so that annotations of classes that the page declares can be resolved.
        # The prefix keeps flask.md from hiding the package flask.
        self.module = ModuleType(re.sub(r"\W", "_", f"page_{path.stem.lower()}"))
        sys.modules[self.module.__name__] = self.module
        self.env = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    def run(self) -> None:
        printed = ""
        with asyncio.Runner() as runner:
            for block in blocks(self.path.read_text(encoding="utf-8")):
                where = f"{self.path.name}:{block.line}"
                if block.verb == "skip":
                    print(f"{where}: skipped: {block.rest}")
                elif block.verb == "check":
                    checks_of(self.path)[block.rest](self.module)
                elif block.verb in ("file", "append"):
                    block.save(Path.cwd())
                    importlib.invalidate_caches()  # or an import within the same moment doesn't see the new file
                elif block.verb == "output" and block.rest == "above":
                    require_lines(block, printed, where)
                elif block.language == "python":
                    with redirect_stdout(StringIO()) as output:
                        self._python(block, where, runner)
                    printed = output.getvalue()
                else:
                    printed = "".join(self._command(command, block, where) for command in commands(block.code))

    def _python(self, block: Block, where: str, runner: asyncio.Runner) -> None:
        source = "\n" * (block.line - 1) + block.code  # so that a traceback shows the page's own lines
        results = Results(source, self.path.name)
        self.module.__dict__["_compare"] = results.compare
        tree = results.visit(ast.parse(source, str(self.path)))
        code = compile(tree, str(self.path), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        wanted = block.rest if block.verb == "raises" else None
        try:
            if code.co_flags & inspect.CO_COROUTINE:
                runner.run(eval(code, self.module.__dict__))
            else:
                exec(code, self.module.__dict__)
        except Exception as failure:
            if wanted not in [kind.__name__ for kind in type(failure).__mro__]:
                raise
        else:
            if wanted:
                raise BadPage(f"{where}: ends without the {wanted} that it announces")
        if results.unchecked:
            raise BadPage(f"{self.path.name}:{min(results.unchecked)}: no expression gave this result")

    def _command(self, command: str, block: Block, where: str) -> str:
        until = block.rest if block.verb == "until" else None
        expected = int(block.rest) if block.verb == "exit" else 0
        with tempfile.TemporaryDirectory() as folder:
            log = Path(folder, "log")
            process = self._started(command, log, alone=until is not None)
            try:
                if until:
                    wait_until(lambda: until in log.read_text() or process.poll() is not None, BOUND, where)
                    process.send_signal(signal.SIGTERM)
                code = process.wait(BOUND)
            finally:
                process.send_signal(signal.SIGKILL)
                printed = log.read_text()
        if code != expected:
            raise BadPage(f"{where}: `{command}` ended with {code}, not {expected}. It printed:\n{printed}")
        if until and until not in printed:
            raise BadPage(f"{where}: `{command}` ended without printing {until!r}. It printed:\n{printed}")
        return printed

    def _started(self, command: str, log: Path, *, alone: bool) -> Forked | subprocess.Popen[bytes]:
        log.touch()
        if re.fullmatch(r"(rowlock|python manage\.py) [^$|&;<>()]+", command):  # most commands need no shell
            return Forked(shlex.split(command)[1:], Path.cwd(), self.env, log)
        shell = ["bash", "-euo", "pipefail", "-c", f"exec {command}" if alone else command]
        with log.open("wb") as out:
            return subprocess.Popen(shell, env=self.env, stdin=subprocess.DEVNULL, stdout=out, stderr=out)


if __name__ == "__main__":
    ZYGOTE.split_off()
    Page(Path(sys.argv[1])).run()
