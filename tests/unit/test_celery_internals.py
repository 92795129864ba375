"""The list of Celery's internals that the adapter needs, and the checks that use it."""

import ast
import re
from pathlib import Path

import celery
import pytest
from celery import Celery
from celery.app.control import Control
from kombu.transport import virtual

from rowlock import App
from rowlock.celery import attach, internals
from rowlock.errors import DeclarationError

FOLDER = Path(internals.__file__).parent
ROOT = Path(__file__).parents[2]
LISTED = {name for names in internals.INTERNALS.values() for name in names.split()}
CODE = [path.read_text() for path in FOLDER.glob("*.py") if path.name != "internals.py"]
NOT_CELERYS = {"_exit", "_getframe", "_replace", "producer"}  # the last is in a `threading.local`


def is_private(name: object) -> bool:
    return isinstance(name, str) and re.fullmatch(r"_[a-z]\w*", name) is not None


def unlisted(code: list[str]) -> set[str]:
    """Return the private names that the code uses, and the attributes that it sets on others' objects."""
    nodes = [node for text in code for node in ast.walk(ast.parse(text))]
    own, used, inherited = set(), set(), set()
    for node in nodes:
        match node:
            case ast.ClassDef(body=body, bases=bases):
                methods = {each.name for each in body if isinstance(each, ast.FunctionDef)}
                own |= {each.target.id for each in body if isinstance(each, ast.AnnAssign)}
                own |= set(filter(is_private, methods))
                is_subclass = any(ast.unparse(each).startswith(("virtual.", "control.")) for each in bases)
                inherited |= {name for name in methods if is_subclass and is_inherited(name)}
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                own.add(node.attr)
            case ast.Attribute(attr=name, ctx=ctx) if is_private(name) or isinstance(ctx, ast.Store):
                used.add(name)
            case ast.Call(func=ast.Name(id="getattr" | "setattr" as function), args=[_, ast.Constant(value=name), *_]):
                used |= {name} if function == "setattr" or is_private(name) else set()
    return (used - own | inherited) - LISTED - NOT_CELERYS


def is_inherited(name: str) -> bool:
    return is_private(name) and any(hasattr(base, name) for base in (virtual.Channel, virtual.Transport, Control))


def test_the_list_has_each_private_name_and_each_replaced_attribute() -> None:
    # contract: Y6
    assert unlisted(CODE) == set()


def test_each_kind_of_use_is_found() -> None:
    code = "pool._a(); pool.b = 1; getattr(pool, '_c'); setattr(pool, 'd', 1)\n"
    code += "class C(virtual.Channel):\n  def _put(self): self._e"
    assert unlisted([code]) == {"_a", "b", "_c", "d", "_put", "_e"}


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Celery:
    monkeypatch.setattr("celery._state.default_app", None)
    return Celery("shop", fixups=[], set_as_current=False)


@pytest.mark.parametrize(
    ("path", "missing"),
    [
        ("celery.app.trace.build_tracer", "build_tracer"),
        ("celery.worker.worker.WorkController.reload", "reload"),
        ("celery.fixups.django.DjangoWorkerFixup", "validate_models"),
        ("kombu.transport.virtual.Channel._lookup", "_lookup"),
    ],
)
def test_a_celery_without_an_internal_is_refused(shop: Celery, monkeypatch, path: str, missing: str) -> None:
    # contract: Y6
    monkeypatch.delattr(path)
    with pytest.raises(DeclarationError, match=f"has no {missing}"):
        attach(shop, App("sqlite:///never.db"))


@pytest.mark.parametrize(("step", "warnings"), [((0, 0), 0), ((0, 1), 1), ((1, -7), 1)])
def test_a_newer_celery_gets_a_warning(shop: Celery, monkeypatch, caplog, step, warnings: int) -> None:
    # contract: Y6
    monkeypatch.setattr(celery, "VERSION", (*map(sum, zip(internals.TESTED, step, strict=True)), 9))
    attach(shop, app := App("sqlite:///never.db"))
    app._check_start()
    app._check_start()
    assert len([each for each in caplog.records if each.module == "internals"]) == warnings


def test_the_newest_tested_version_is_that_of_the_matrix_and_the_docs() -> None:
    legs = re.findall(r"celery=(\d+)\.(\d+)", (ROOT / ".ci/matrix").read_text())
    assert max((int(major), int(minor)) for major, minor in legs) == internals.TESTED
    version = ".".join(map(str, internals.TESTED))
    assert f"tested up to Celery {version}" in (ROOT / "docs/guides/switch/from-celery.md").read_text()
    assert f"newer than {version}" in (ROOT / "docs/is-it-for-me/stability.md").read_text()


def test_an_old_celery_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("celery.VERSION", (5, 6, 2, "", ""))
    with pytest.raises(DeclarationError, match=r"needs Celery 5\.6\.3"):
        internals.require()
