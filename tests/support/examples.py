"""Finds and runs the examples in the docstrings of `src/`.

An example is a Python block under `Examples:`. As on a page of the docs, `# => value` states a result, and top-level
`await` works. Each of its statements must run, also those in the handlers that it declares.
`python -m support.examples` runs those of `rowlock.django` as tests of a new project, in the current folder.
"""

import ast
import asyncio
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

from rowlock import Job
from rowlock.testing import TestApp
from support.pages import BadPage, Results

SOURCE = Path(__file__).parents[2] / "src/rowlock"
SHOP = Path(__file__).with_name("example_shop.py")
GOOD_ID = 7
BAD_ID = 13
"""The shop's functions refuse this id, so that a handler takes its other branch."""

_Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
_HEADING = re.compile(r"^ *Examples?:$", re.MULTILINE)
_BLOCK = re.compile(r"^ *Examples:\n *```python\n(?P<code>.*?)^ *```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Example:
    owner: str
    """The name of the class or function, such as `App.batch`."""
    path: Path
    line: int
    code: str

    @property
    def needs_django(self) -> bool:
        return self.path.is_relative_to(SOURCE / "django")


def in_file(path: Path) -> Iterator[Example]:
    """Yield the examples of a file. Raises `BadPage` for one in another form, because nothing would run it."""
    text = path.read_text(encoding="utf-8")
    blocks = list(_BLOCK.finditer(text))
    if ">>> " in text or not len(blocks) == len(_HEADING.findall(text)) == text.count("```python"):
        raise BadPage(f"{path}: write each example as one ```python block, directly under `Examples:`")
    if not blocks:
        return
    definitions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, _Definition)]
    for block in blocks:
        line = text.count("\n", 0, block.start("code")) + 1
        owner = ".".join(node.name for node in definitions if node.lineno <= line <= node.end_lineno)
        yield Example(owner, path, line, textwrap.dedent(block["code"]))


def in_source() -> list[Example]:
    """Return all examples, except those of `--help`, which are commands."""
    paths = [path for path in sorted(SOURCE.rglob("*.py")) if not path.is_relative_to(SOURCE / "cli")]
    return [example for path in paths for example in in_file(path)]


class Statements(ast.NodeTransformer):
    """The lines whose statements haven't run. It puts a call of `_reached` before each statement."""

    def __init__(self) -> None:
        self.unreached: set[int] = set()

    def visit(self, node: ast.AST) -> Any:
        self.generic_visit(node)
        if not isinstance(node, ast.stmt):
            return node
        self.unreached.add(node.lineno)
        call = ast.Expr(ast.Call(ast.Name("_reached", ast.Load()), [ast.Constant(node.lineno)], []))
        return [ast.fix_missing_locations(ast.copy_location(call, node)), node]


class Run:
    """One run of an example, with these global names."""

    def __init__(self, example: Example, names: dict[str, Any]) -> None:
        self.path = example.path
        self.names = names
        self.source = "\n" * (example.line - 1) + example.code  # so that a traceback shows the docstring's own lines
        self.results = Results(self.source, self.path.name)
        self.statements = Statements()

    def execute(self) -> None:
        self.names.update(_compare=self.results.compare, _reached=self.statements.unreached.discard)
        tree = self.statements.visit(self.results.visit(ast.parse(self.source)))
        code = compile(tree, str(self.path), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        if coroutine := eval(code, self.names):
            asyncio.run(coroutine)

    def require_complete(self) -> None:
        if self.statements.unreached:
            raise BadPage(f"{self.path.name}:{min(self.statements.unreached)}: this line never ran")
        if self.results.unchecked:
            raise BadPage(f"{self.path.name}:{min(self.results.unchecked)}: no expression gave this result")


def run_in_shop(example: Example) -> None:
    """Run an example, and then use what it has declared. The shop's database is a file in the current folder."""
    shop = ModuleType("shop")
    names = vars(shop)
    with ExitStack() as ending:
        sys.modules["shop"] = shop  # for the annotations of its jobs and its model
        ending.callback(sys.modules.pop, "shop")
        exec(compile(SHOP.read_bytes(), SHOP, "exec", dont_inherit=True), names)
        given = set(names)
        ending.callback(shop.app.close)
        ending.callback(lambda: shop.app.close())  # noqa: PLW0108 - the example may replace the application
        run = Run(example, names)
        run.execute()
        declared = [value for name, value in names.items() if name not in given and isinstance(value, Job)]
        for job in declared:
            _run_to_its_end(job, shop)
        if "mails" in names:
            _consume_a_mail(shop)
        if "app.lifecycle(" in example.code:
            _sweep_an_old_mail(shop)
        if "api" in names:
            _open_dashboard(shop.api)
        run.require_complete()


def _run_to_its_end(job: Job[Any, Any], shop: ModuleType) -> None:
    """Run a job with each id. It gets the signal `approval` if the example has one, and time for its sleeps."""
    takes_id = bool(inspect.signature(job.handler).parameters.keys() - {"ctx"})
    with TestApp(shop.app) as kit:
        shop.Base.metadata.create_all(kit.engine())
        enqueued = job.enqueue_many([GOOD_ID, BAD_ID] if takes_id else [None])
        if hasattr(shop, "approval"):
            job.signal(shop.approval, True, id=enqueued[0].id)
        kit.drain(schedules=False)
        if (sleeper := kit.jobs.get(enqueued[0].id)).state == "pending":
            kit.advance(sleeper.run_at - kit.now)
            kit.drain(job=job, limit=1, schedules=False)
        if (state := kit.jobs.get(enqueued[0].id).state) != "succeeded":
            raise BadPage(f"{job.name} is {state}, and should have succeeded")


def _consume_a_mail(shop: ModuleType) -> None:
    with TestApp(shop.app) as kit:
        _add_mail(kit, shop)
        assert kit.drain() == 1


def _sweep_an_old_mail(shop: ModuleType) -> None:
    with TestApp(shop.app) as kit:
        for at in (kit.now, kit.now - timedelta(days=100)):
            _add_mail(kit, shop, status="sent", created_at=at, sent_at=at)
        assert kit.sweep().swept == 1


def _add_mail(kit: TestApp, shop: ModuleType, **columns: object) -> None:
    shop.Base.metadata.create_all(kit.engine())
    with kit.engine().begin() as connection:
        connection.execute(shop.Mail.__table__.insert().values(account=GOOD_ID, body="Welcome", **columns))


def _open_dashboard(api: Any) -> None:
    from starlette.testclient import TestClient

    with TestClient(api) as client:
        client.get("/jobs/").raise_for_status()


TASKS = """\
from django.tasks import task

@task
def welcome(user_id: int) -> None: ...
"""


def _run_in_django() -> int:
    """Run each of Django's examples as a `TestCase`, and return the number of failures."""
    import django
    from django.conf import settings

    Path("shop_tasks.py").write_text(TASKS, encoding="utf-8")
    sys.path.insert(0, str(Path.cwd()))
    settings.configure(
        SECRET_KEY="examples",
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rowlock.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
        TASKS={"default": {"BACKEND": "rowlock.django.Backend"}},
    )
    django.setup()

    from django.contrib.auth.models import User
    from django.test import TestCase
    from django.test.runner import DiscoverRunner
    from shop_tasks import welcome

    from rowlock.django.testing import advance, drain

    class ExampleTest(TestCase):
        def __init__(self, example: Example) -> None:
            super().__init__()
            self.example = example

        def runTest(self) -> None:
            user = User.objects.create(username="ann")
            run = Run(self.example, {"welcome": welcome, "user": user, "drain": drain, "advance": advance})
            run.execute()
            run.require_complete()
            print(self.example.owner)

    class Runner(DiscoverRunner):
        def build_suite(self, *_: object) -> Any:
            return self.test_suite(ExampleTest(each) for each in in_source() if each.needs_django)

    return Runner(interactive=False, verbosity=0).run_tests([])


if __name__ == "__main__":
    sys.exit(_run_in_django())
