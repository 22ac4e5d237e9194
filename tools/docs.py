"""A MkDocs hook that generates reference tables from the code.

It replaces the line `<!-- table: NAME ARGUMENT... -->` with the rows that the function NAME of this module
yields. The first row is the header. Descriptions come from the docstring below each attribute.
"""

import ast
import inspect
import re
import shlex
from collections.abc import Callable, Iterator
from itertools import pairwise

from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.jobs import OPTIONS

Rows = Iterator[tuple[object, ...]]

MARKER = re.compile(r"^<!-- table: (.+) -->$", re.MULTILINE)
TABLES: dict[str, Callable[..., Rows]] = {}


def on_page_markdown(markdown: str, **_: object) -> str:
    return MARKER.sub(lambda marker: _render(*shlex.split(marker[1])), markdown)


def _render(name: str, *arguments: str) -> str:
    header, *rows = TABLES[name](*arguments)
    text = "\n".join(
        f"| {' | '.join(' '.join(str(cell).split()) for cell in row)} |"
        for row in (header, ["---"] * len(header), *rows)
    )
    return text.replace("](docs/", "](../")  # The code cites pages by their path in the repository.


def table(function: Callable[..., Rows]) -> Callable[..., Rows]:
    TABLES[function.__name__] = function
    return function


def _code(*names: object) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _attribute_docstrings(owner: type) -> dict[str, str]:
    """Return the docstrings of a class's attributes, which Python does not keep at run time."""
    (definition,) = ast.parse(inspect.getsource(owner)).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for pair in pairwise(definition.body):
        match pair:
            case (
                ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                found[name] = text
    return found


@table
def guards() -> Rows:
    yield "Guard", "Meaning"
    descriptions = _attribute_docstrings(GuardCode)
    for guard in GuardCode:
        yield _code(guard), descriptions[guard.name]


@table
def job_options() -> Rows:
    yield "Kind", "Options"
    for kind, options in OPTIONS.items():
        yield _code(kind), _code(*sorted(options))
