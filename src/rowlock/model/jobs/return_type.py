"""Find out what a handler returns, from its annotation or its source."""

import ast
import inspect
import textwrap
from collections.abc import Callable, Mapping
from typing import Any, Union

from rowlock.errors import DeclarationError
from rowlock.model.attempts.outcomes import Outcome
from rowlock.model.helpers.introspection import inspect_signature
from rowlock.model.jobs.job import Job
from rowlock.model.payload.signature import is_outcome_type, members_of, require_function, resolve_annotation


def read_result_type(handler: Callable[..., Any], *, job: str, names: Mapping[str, Any]) -> Any:
    """Return the handler's return type, excluding outcomes. None means no result, and Any means no annotation."""
    function = require_function(handler, job=job)
    annotation = inspect_signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    members = members_of(resolve_annotation(function, "return", annotation, names, job=job))
    results = [member for member in members if not is_outcome_type(member)]
    if all(member is None or member is type(None) for member in results):
        return None
    return Union[tuple(results)]  # noqa: UP007  # the members are only known at run time


def returns_value(job: Job[Any, Any]) -> bool:
    """Return whether the handler returns a value, judging by its annotation or else its source."""
    try:
        returned = read_result_type(job.handler, job=job._definition.where, names={})
    except DeclarationError:  # the type is imported only for type checkers
        returned = Any
    if returned is not Any:
        return returned is not None
    try:
        function = ast.parse(textwrap.dedent(inspect.getsource(job.handler))).body[0]
    except OSError, SyntaxError:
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
