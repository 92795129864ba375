"""Every mutant still applies to the source and yields valid Python that uses only names that exist."""

import ast
import builtins
import re
import symtable
from functools import cache

import pytest

from mutants.apply import ROOT, changed
from mutants.catalogue import MUTANTS, Mutant
from mutants.chaos_catalogue import BUGS


def undefined_globals(source: str) -> set[str]:
    module = symtable.symtable(source, "mutant", "exec")
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_local()} | set(dir(builtins))
    used: set[str] = set()
    scopes = [module]
    while scopes:
        scope = scopes.pop()
        scopes += scope.get_children()
        used |= {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_global() and symbol.is_referenced()}
    return used - defined


def attributes_used(source: str) -> set[str]:
    return {node.attr for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute)}


@cache
def words_in_source() -> set[str]:
    return {word for path in (ROOT / "src").rglob("*.py") for word in re.findall(r"\w+", path.read_text())}


@pytest.mark.parametrize(
    "mutant", [*MUTANTS, *BUGS], ids=lambda mutant: f"{mutant.name} ({' '.join(mutant.databases)})"
)
def test_each_mutant_applies_to_the_source(mutant: Mutant) -> None:
    for path, text in changed(ROOT, mutant).items():
        original = path.read_text()
        assert text != original
        compile(text, str(path), "exec")
        # After a rename, any test would "catch" a mutant that raises a NameError or an AttributeError.
        assert undefined_globals(text) <= undefined_globals(original)
        assert attributes_used(text) - attributes_used(original) <= words_in_source() | {"PyDLL"}
    assert all((ROOT / test).exists() for test in mutant.tests)
