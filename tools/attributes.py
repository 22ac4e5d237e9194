"""Read attributes and their docstrings from the source, because Python keeps neither at run time."""

import ast
import inspect
from collections.abc import Callable, Sequence
from functools import cache
from itertools import pairwise
from types import ModuleType


@cache
def read_attributes(owner: type | ModuleType) -> dict[str, str]:
    """Return the attributes that a module, a class or its constructor assigns, with their docstrings.

    A docstring is the string below the assignment. Of the attributes without one, the result has only those
    that the constructor assigns to `self`. They map to an empty string.
    """
    body = ast.parse(inspect.getsource(owner)).body
    if isinstance(body[0], ast.ClassDef):
        body = body[0].body

    attributes: dict[str, str] = {}
    for statement in body:
        if isinstance(statement, ast.FunctionDef) and statement.name == "__init__":
            attributes = dict.fromkeys(_list_assigned_to_self(statement), "")
            attributes |= _read_docstrings(statement.body, _list_assigned_to_self)

    return attributes | _read_docstrings(body, _list_assigned_names)


def read_docstring(statement: ast.stmt) -> str | None:
    """Return the text of a statement that is only a string."""
    match statement:
        case ast.Expr(value=ast.Constant(value=str(text))):
            return text
    return None


def _read_docstrings(body: Sequence[ast.stmt], list_names: Callable[[ast.stmt], list[str]]) -> dict[str, str]:
    return {
        name: docstring
        for statement, following in pairwise(body)
        if (docstring := read_docstring(following))
        for name in list_names(statement)
    }


def _list_assigned_names(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return [name]
    return []


def _list_assigned_to_self(statement: ast.stmt) -> list[str]:
    names = []
    for node in ast.walk(statement):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                names.append(name)
    return names
