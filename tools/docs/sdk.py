"""Describe the SDK's classes, functions and constants with their signatures and docstrings."""

import ast
import inspect
import re
import sys
import textwrap
from annotationlib import Format
from collections.abc import Callable, Iterator
from functools import cached_property
from importlib import import_module
from pathlib import Path
from types import GenericAlias, ModuleType
from typing import Any, is_typeddict

from launch.processes.process import ROOT
from scalable.wire import rest
from tools import interface
from tools.attributes import read_attributes
from tools.docs.markdown import code, prose

SECTION = re.compile(r"^(Args|Attributes|Example|Raises|Returns|Yields):\n((?:(?: .*)?\n)+)", re.MULTILINE)
MAX_SIGNATURE_COLUMNS = 100


class _Source(str):
    """An annotation or a default that `inspect.Signature` prints without quotes."""

    def __repr__(self) -> str:
        return str(self)


def render_names(
    module_name: str, *names: str, with_constructors: bool = True, with_members: bool = True
) -> Iterator[str]:
    module = import_module(module_name)
    for name in names:
        value = getattr(module, name)
        yield f"### {name}"

        if isinstance(value, GenericAlias) or not callable(value):
            yield from _describe_constant(name, module_name)
        elif inspect.isclass(value):
            yield from _describe_class(value, with_constructor=with_constructors)
            if with_members:
                yield from _describe_members(value)
        else:
            function = inspect.unwrap(value)
            yield f"Function in {_link_source(function)}."
            yield _signature_block(name, _read_signature(function))
            yield from _render_docstring(function.__doc__)


def render_admin_results() -> Iterator[str]:
    names_by_link: dict[str, list[str]] = {}
    for name, value in inspect.getmembers(rest):
        if is_typeddict(value):
            names_by_link.setdefault(_link_source(value), []).append(name)

    yield "\n".join(f"* {link}: {code(*names)}" for link, names in sorted(names_by_link.items()))


def _describe_constant(name: str, package: str) -> Iterator[str]:
    """Find the module that has the constant's docstring, because a value does not know its module."""
    modules = [module for path, module in sys.modules.items() if path.startswith(f"{package}.")]
    (module,) = [module for module in modules if name in vars(module) and name in read_attributes(module)]

    yield f"Defined in {_link_source(module)}."
    yield from _render_docstring(read_attributes(module)[name])


def _describe_class(owner: type[Any], *, with_constructor: bool) -> Iterator[str]:
    if issubclass(owner, Exception):
        yield f"Subclass of {code(*(base.__name__ for base in owner.__bases__))} in {_link_source(owner)}."
    else:
        yield f"Class in {_link_source(owner)}."

    if with_constructor and (signature := _read_constructor(owner)):
        yield _signature_block(owner.__name__, signature)
    yield from _render_docstring(owner.__doc__)


def _describe_members(owner: type[Any]) -> Iterator[str]:
    """List the public methods, properties and documented attributes, by the file that defines them."""
    seen_names: set[str] = set()
    lines_by_link: dict[str, list[str]] = {}

    for base in interface.list_own_bases(owner):
        for name, line in _list_members(base):
            if name not in seen_names and not name.startswith("_"):
                lines_by_link.setdefault(_link_source(base), []).append(f"* {line}".removesuffix(": "))
            seen_names.add(name)

    for link, lines in lines_by_link.items():
        yield "**Members:**" if link == _link_source(owner) else f"**Members from {link}:**"
        yield "\n".join(lines)


def _list_members(base: type) -> Iterator[tuple[str, str]]:
    for name, docstring in read_attributes(base).items():
        if docstring:
            yield name, f"`{name}`: {_summarize(docstring)}"

    for name in vars(base):
        member = getattr(base, name, None)
        if isinstance(member, property | cached_property):
            yield name, f"`{name}`: {_summarize(member.__doc__)}"
        elif not name.startswith("_") and (inspect.isfunction(member) or inspect.ismethod(member)):
            keyword = "async " if inspect.iscoroutinefunction(member) else ""
            yield name, f"`{keyword}{name}{_read_signature(member)}`: {_summarize(member.__doc__)}"


# Signatures have the annotations of the source, because Python's versions print evaluated ones differently.


def _read_signature(function: Callable[..., Any]) -> inspect.Signature:
    definition = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)

    arguments = [node for node in ast.walk(definition.args) if isinstance(node, ast.arg)]
    annotations = {argument.arg: argument.annotation for argument in arguments}
    signature = _annotate(inspect.signature(function, annotation_format=Format.STRING), annotations)
    return signature.replace(return_annotation=_unparse(definition.returns))


def _read_constructor(owner: type[Any]) -> inspect.Signature | None:
    """Return the constructor's signature, or None if the class has only that of a built-in type."""
    if is_typeddict(owner):
        return None

    fields: dict[str, ast.expr | None] = {}
    for base in interface.list_own_bases(owner):
        definition = ast.parse(inspect.getsource(base)).body[0]
        assert isinstance(definition, ast.ClassDef)

        for statement in definition.body:
            match statement:
                case ast.FunctionDef(name="__init__"):
                    signature = _read_signature(vars(base)["__init__"])
                    return signature.replace(return_annotation=inspect.Signature.empty)
                case ast.AnnAssign(target=ast.Name(id=name), annotation=annotation):
                    fields.setdefault(name, annotation)

    # A dataclass, a named tuple or a struct takes its fields.
    return _annotate(inspect.signature(owner, annotation_format=Format.STRING), fields) if fields else None


def _annotate(signature: inspect.Signature, annotations: dict[str, ast.expr | None]) -> inspect.Signature:
    parameters = []
    for name, parameter in signature.parameters.items():
        if name != "self" and not name.startswith("_"):
            is_shown = interface.is_literal(parameter.default) or parameter.default == ()
            default = parameter.default if is_shown else _Source("...")
            parameters.append(parameter.replace(annotation=_unparse(annotations[name]), default=default))
    return inspect.Signature(parameters)


def _unparse(annotation: ast.expr | None) -> object:
    return _Source(ast.unparse(annotation)) if annotation else inspect.Signature.empty


def _signature_block(name: str, signature: inspect.Signature) -> str:
    # Break a long signature only before a parameter.
    parts = re.split(r"(?<=,) (?=\*|\w+: )", f"{name}{signature}")
    lines = parts[:1]
    for part in parts[1:]:
        if len(lines[-1]) + len(part) < MAX_SIGNATURE_COLUMNS:
            lines[-1] += f" {part}"
        else:
            lines.append(f"    {part}")
    return "\n".join(["```text", *lines, "```"])


def _render_docstring(docstring: str | None) -> Iterator[str]:
    """Convert a docstring in Google's style."""
    introduction, *parts = SECTION.split(inspect.cleandoc(docstring or "") + "\n")
    yield introduction.strip()

    titles, bodies, following_texts = parts[::3], parts[1::3], parts[2::3]
    for title, indented_body, following_text in zip(titles, bodies, following_texts, strict=True):
        body = textwrap.dedent(indented_body).strip()
        if title == "Example":
            yield body
        elif title in ("Returns", "Yields"):
            yield f"**{title}:** {prose(body)}"
        else:
            entries = (entry.partition(":") for entry in re.split(r"\n(?=\S)", body))
            yield "**Arguments:**" if title == "Args" else f"**{title}:**"
            yield "\n".join(f"* `{name}`: {prose(text)}" for name, _, text in entries)
        yield following_text.strip()


def _summarize(docstring: str | None) -> str:
    return prose(inspect.cleandoc(docstring or "").partition("\n\n")[0])


def _link_source(value: ModuleType | Callable[..., Any]) -> str:
    """Link from a page in `docs/reference/`. MkDocs rejects a Markdown link that leaves `docs/`."""
    path = Path(inspect.getfile(value)).relative_to(ROOT).as_posix()
    return f'<a href="../../{path}">{path}</a>'
