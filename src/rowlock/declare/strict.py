"""What `rowlock check --strict` reports: things that work, but that a fully typed program shouldn't have."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Iterator
from typing import Any

from rowlock.errors import DeclarationError
from rowlock.model.job import Job
from rowlock.model.outcomes import Outcome
from rowlock.model.signature import read_result_type
from rowlock.worker.application import AppView
from rowlock.worker.findings import Finding

_ADVICE = {
    "untyped": "has no type, or Any, so any JSON value passes; annotate it",
    "union": "is a union other than X | None; use one type, or separate parameters",
}


def strict_findings(app: AppView) -> Iterator[Finding]:
    """Yield untyped parameters, unions other than optional, and returned values that nobody keeps."""
    for job in dict.fromkeys(app.declared_jobs.values()):
        for code, path in job._parameters.loosely_typed:
            yield Finding(job.file, job.line, code, f"job {job.name!r}: {path} {_ADVICE[code]}")
        if job.has_handler and job._kept_result is None and _returns_value(job):
            message = f'job {job.name!r} returns a value that nobody keeps; return None, or add keep_result="1h"'
            yield Finding(job.file, job.line, "result", message)


def _returns_value(job: Job[Any, Any]) -> bool:
    """Return whether the handler returns a value, judging by its annotation or else its source."""
    try:
        returned = read_result_type(job.handler, job=job.where, names={})
    except DeclarationError:  # the type is imported only for type checkers
        returned = Any
    if returned is not Any:
        return returned is not None
    try:
        function = ast.parse(textwrap.dedent(inspect.getsource(job.handler))).body[0]
    except (OSError, SyntaxError):
        return False
    return any(map(_has_return_value, ast.iter_child_nodes(function)))


def _has_return_value(node: ast.AST) -> bool:
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Return(value=None | ast.Constant(value=None)):
            return False
        case ast.Return(value=ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name))):
            return name not in {outcome.__name__ for outcome in Outcome.__subclasses__()}
        case _:
            return isinstance(node, ast.Return) or any(map(_has_return_value, ast.iter_child_nodes(node)))
