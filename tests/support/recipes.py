"""Run the code of a page or an example under a real worker, with faults at chosen points.

    shop = recipe.load("steps.md")
    recipe.plan("kill", "charge(")      # once, after `charge` has done its work
    shop.fulfil.enqueue(7)
    recipe.finish()
    assert recipe.effects("shipping") == ["shipping with receipt 7"]

The code is the page's own, apart from the database's URL. Each `print` and each return of a function is an effect.

    kill        SIGKILL, and another worker starts
    deploy      SIGTERM, and another worker starts
    exception   one exception
    replay      an exception in every attempt, and the dead job is replayed
    stall       the handler waits until it has to stop
"""

import ast
import importlib
import json
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App
from support import effects, pages, ready
from support.databases import Database
from support.kill import TESTS, Worker
from support.recipe_faults import PLAN
from support.story import Table
from support.waiting import wait_until
from support.zygote import run_python

ROOT = TESTS.parent
FAULTS = ("kill", "deploy", "exception", "replay")
every_fault = pytest.mark.parametrize("fault", FAULTS)
_URL = re.compile(r"\bsqlite:///(?!results)\w+\.db|postgresql://db\.example/shop")
_DECLARES = re.compile(r"app\.(limit|lifecycle|schedule)\(")
_DEMONSTRATES = re.compile(r"enqueue(_many)?\(|app\.jobs\.|\.connect\(|create_app\(")


class _LogEffects(ast.NodeTransformer):
    """Adds the calls of `recipe_faults` to a module."""

    def __init__(self) -> None:
        self.functions: list[Any] = []

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return self._helper("printed") if node.id == "print" else node

    def visit_FunctionDef(self, node: Any) -> Any:
        if not any(isinstance(each, ast.Yield) for each in ast.walk(node)):
            node.body.append(ast.Return(None))
            self.functions.append(node)
            self.generic_visit(node)
            self.functions.pop()
        return node

    def visit_AsyncFunctionDef(self, node: Any) -> Any:
        return self.visit_FunctionDef(node)

    def visit_Return(self, node: ast.Return) -> ast.Return:
        function = self.functions[-1]
        arguments = ast.List([ast.Name(each.arg) for each in function.args.args])
        result = self.visit(node.value) if node.value else ast.Constant(None)
        return ast.Return(ast.Call(self._helper("returned"), [ast.Constant(function.name), arguments, result], []))

    def _helper(self, name: str) -> ast.expr:
        return ast.parse(f"__import__('support.recipe_faults').recipe_faults.{name}", mode="eval").body


def _declarations(code: str) -> Iterator[str]:
    """Return a block's statements, without those that try the recipe out. Every worker would repeat these."""
    for node in ast.parse(code).body:
        source = ast.unparse(node)
        if isinstance(node, ast.Expr | ast.With | ast.For) and not _DECLARES.match(source):
            continue
        if not (isinstance(node, ast.Assign) and _DEMONSTRATES.search(source)):
            yield source


class Recipe:
    """A recipe's files in the working directory, and the operator who keeps a worker running on them."""

    def __init__(self, database: Database, engine: sa.Engine, ending: ExitStack) -> None:
        self.patch = ending.enter_context(pytest.MonkeyPatch.context())
        self.database, self.engine, self.ending = database, engine, ending
        self.url = database.sync_url.render_as_string(hide_password=False)
        self.folder, self.table = Path.cwd(), Table(engine)
        self.patch.syspath_prepend(self.folder)
        self.patch.setenv("DATABASE_URL", self.url)
        self.patch.setenv(effects.FILE, "")  # restored after the test
        effects.create(self.folder / "effects.jsonl")
        self.app = App(database.url)
        self.command = ["run", "page:app"]
        self.leased_table: str | None = None
        """A queue table whose `locked_until` passes when its worker has died."""
        self.workers: list[Worker] = []
        self._blocks: list[str] = []
        self._points: tuple[str, ...] = ()
        self.plan("kill")
        ending.callback(self.app.close)
        ending.callback(self._forget_modules)

    # --- the program -----------------------------------------------------------------------------------------

    def copy(self, name: str, more: str = "") -> None:
        """Write the files of a page or an example. `page.py` gets a page's other declarations, and then `more`."""
        declarations = []
        if name.endswith(".md"):
            [path] = [*ROOT.glob(name), *ROOT.glob(f"docs/guides/*/{name}"), *ROOT.glob(f"docs/reference/{name}")]
            for block in pages.blocks(path.read_text(encoding="utf-8")):
                if block.verb in {"file", "append"}:
                    block.save(self.folder)
                elif block.language == "python" and block.verb is None:
                    self._blocks.append(
                        _URL.sub(self.url, block.code).replace('"shop.db"', repr(self.engine.url.database))
                    )
                    declarations += _declarations(block.code)
        elif name.endswith(".py"):
            declarations.append((ROOT / "examples" / name).read_text(encoding="utf-8"))
        else:
            leftovers = shutil.ignore_patterns("__pycache__", "*.db")
            shutil.copytree(ROOT / "examples" / name, self.folder, ignore=leftovers, dirs_exist_ok=True)
        Path("page.py").write_text("\n".join([*declarations, more]), encoding="utf-8")
        for file in self.folder.rglob("*.py"):
            tree = ast.parse(_URL.sub(self.url, file.read_text(encoding="utf-8")))
            file.write_text(ast.unparse(_LogEffects().visit(tree)), encoding="utf-8")
        ready.migrate(self.database, self.app.migrate, ids_from_one=True)

    def load(self, name: str, more: str = "") -> Any:
        """Call `copy`, import `page.py`, and create its tables."""
        self.copy(name, more)
        importlib.invalidate_caches()
        page = importlib.import_module("page")
        if metadata := getattr(getattr(page, "Base", page), "metadata", None):
            metadata.create_all(self.engine)
        return page

    def add_for_workers(self, code: str) -> None:
        """Add code to `page.py`, after the test has used that."""
        with Path("page.py").open("a", encoding="utf-8") as program:
            program.write(f"\n{code}")

    def block(self, fragment: str) -> str:
        """Return the code of the page's only block that contains this text."""
        [code] = [each for each in self._blocks if fragment in each]
        return code

    def script(self, code: str, *, exits: int = 0) -> None:
        """Run code in a process of its own, with the names of `page.py`."""
        Path("script.py").write_text(f"from page import *\n{code}", encoding="utf-8")
        done = run_python("script.py", folder=self.folder, timeout=120)
        assert done.returncode == exits, done.stderr

    def _forget_modules(self) -> None:
        for name, module in list(sys.modules.items()):
            if str(vars(module).get("__file__") if module else "").startswith(str(self.folder)):
                for value in list(vars(sys.modules.pop(name)).values()):
                    if type(value) is App:
                        value.close()
                    elif type(value) is sa.Engine:
                        value.dispose()

    # --- the operator ----------------------------------------------------------------------------------------

    def operate_on(self, url: sa.URL) -> None:
        """Watch and repair the jobs at this URL from now on, such as a tenant's."""
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.table, self.app = Table(engine), App(engine)
        self.ending.callback(self.app.close)

    def plan(self, fault: str, *points: str) -> None:
        """Cause this fault after the first effect that begins with each point."""
        self._points += points
        self._faults = dict.fromkeys(points, fault)
        draft = PLAN.with_suffix(".new")
        draft.write_text(json.dumps(self._faults))
        draft.replace(PLAN)  # a worker may be reading it

    def until(self, fact: Callable[[], Any]) -> Any:
        """Keep a worker running until this is true. Leases of dead workers and backoffs pass at once."""

        def holds() -> Any:
            self._replace_worker()
            self._retry_jobs()
            return fact()

        return wait_until(holds, 60, self._story)

    def finish(self, *, waiting: int = 0) -> dict[str, int]:
        """Run until every fault has happened, and all but `waiting` jobs have ended. Return the counts by state."""

        def has_ended() -> bool:
            if not all(self.effects(f"fault at {point}") for point in self._points):
                return False
            states = self.table.states()
            return "replay" not in self._faults.values() and not states["running"] and states["pending"] == waiting

        self.until(has_ended)
        return dict(self.table.states())

    def wait_for(self, effect: str, count: int = 1) -> list[str]:
        self.until(lambda: len(self.effects(effect)) >= count)
        return self.effects(effect)

    def until_waiting(self) -> None:
        """Run until a workflow waits."""
        self.until(lambda: self.app.jobs.list(state="waiting").items)

    def stop(self) -> None:
        self.workers[-1].term()
        self.workers[-1].wait()

    def _replace_worker(self) -> None:
        if self.workers and self.workers[-1].running:
            return
        assert len(self.workers) < 10, self._story()
        self.table.end_leases()
        if self.leased_table:
            expire = f"UPDATE {self.leased_table} SET locked_until = '2000-01-01 00:00:00.000000'"
            self.table.write(f"{expire} WHERE locked_until IS NOT NULL")
        self.workers.append(Worker(self.command, self.folder, self.url, len(self.workers), fork=True))
        self.ending.callback(self.workers[-1].reap)

    def _retry_jobs(self) -> None:
        if self.app.jobs.list(state="retrying").items:
            self.app.jobs.run_now(state="retrying")
        if "replay" not in self._faults.values():
            return
        # The first job is the parent, if there is one. Its replay includes its children and compensations.
        first = next((row for row in self.table.rows() if row.state not in {"succeeded", "cancelled"}), None)
        if first and first.state == "dead":
            self.plan("replay", *(point for point in self._faults if not self.effects(f"fault at {point}")))
            self.app.jobs.replay(first.id)

    # --- what has happened -----------------------------------------------------------------------------------

    def effects(self, beginning: str | tuple[str, ...] = "") -> list[str]:
        return [each.what for each in effects.effects() if each.what.startswith(beginning)]

    def column(self, query: str) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.text(query)))

    def _story(self) -> str:
        jobs = [(row.job, row.state, row.attempt, row.error_class) for row in self.table.rows()]
        return f"jobs: {jobs}\neffects: {self.effects()[-30:]}\n{self.workers[-1].stderr[-2_000:]}"
