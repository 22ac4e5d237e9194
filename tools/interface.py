"""Describe the stable SDK and REST API, and find breaking changes. See docs/reference/stability.md."""

import inspect
import json
import re
import subprocess
import tomllib
from annotationlib import Format
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, is_typeddict

import griffe
import msgspec

from scalable import client, outbox
from scalable.domain.errors import BY_CODE
from tools.attributes import read_attributes
from tools.go import build_program

STABLE_SINCE = "0.4.0"
RELEASED = Path(__file__).with_name("last_release")
SDK_FILE, REST_FILE = "sdk.txt", "openapi.json"
OASDIFF = ("github.com/oasdiff/oasdiff", "1.46.0")
"""Built when the stable REST API first differs from the release."""

STABLE = tomllib.loads(Path(__file__).with_name("stable.toml").read_text())
STABLE_EXPORTS = {*STABLE["functions_and_constants"], *STABLE["errors"], *STABLE["classes"]}
STABLE_OPERATIONS = {name for section in STABLE["operations"].values() for name in section}
_PUBLIC = re.compile(r"[A-Za-z]\w*|__(a?(enter|exit|iter|next)|call|contains|getitem|len)__")


def write(directory: Path) -> None:
    """Write the stable interface of this code. Django must be set up."""
    from scalable.api.rest.openapi import openapi_schema

    directory.mkdir(exist_ok=True)
    (directory / SDK_FILE).write_text(describe_sdk(read_exports(), stable_only=True))
    (directory / REST_FILE).write_text(describe_rest(openapi_schema(), STABLE_OPERATIONS))


def compare(released: Path, scratch: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and description of each change that breaks what `write` recorded for a release.

    The record decides what is protected, so taking a name out of `stable.toml` does not allow its removal.
    """
    from scalable.api.rest.openapi import openapi_schema

    yield from compare_sdk((released / SDK_FILE).read_text(), describe_sdk(read_exports()))
    old = (released / REST_FILE).read_text()
    new = describe_rest(openapi_schema(), list_operations(json.loads(old)))
    if old != new:
        (scratch / REST_FILE).write_text(new)
        yield from compare_rest(released / REST_FILE, scratch / REST_FILE)


def read_exports() -> dict[str, Any]:
    return {name: getattr(module, name) for module in (client, outbox) for name in module.__all__}


def list_operations(schema: Mapping[str, Any]) -> set[str]:
    return {each["operationId"] for methods in schema["paths"].values() for each in methods.values()}


def describe_sdk(exports: Mapping[str, Any], *, stable_only: bool = False) -> str:
    """Return a flat stub, in which it does not matter which module or private base class has the code."""

    def is_included(name: str) -> bool:
        return not stable_only or name.removeprefix("Async") in STABLE_EXPORTS

    lines = []
    for name in sorted(filter(is_included, exports)):
        if inspect.isclass(value := exports[name]):
            bases = [
                base.__name__
                for base in value.__mro__[1:]
                if base.__name__ in exports or base.__module__ == "builtins"
            ]
            lines.append(f"class {name}({', '.join(bases)}):")
            only = STABLE["classes"].get(name.removeprefix("Async")) if stable_only else None
            lines += [f"    {line}" for line in list(_describe_members(value, only)) or ["..."]]
        else:
            lines.append(_describe(name, value))
    lines.append("class error_codes:")
    lines += [f"    {code} = ..." for code in sorted(BY_CODE) if is_included(BY_CODE[code].__name__)]
    return "\n".join(lines) + "\n"


def list_members(owner: type[Any]) -> set[str]:
    """Return the names that a class and our base classes define, including those that a constructor sets."""
    names: set[str] = set()
    for base in list_own_bases(owner):
        names.update(vars(base), inspect.get_annotations(base))
        if inspect.isfunction(vars(base).get("__init__")):
            names.update(read_attributes(base))
    return names


def list_own_bases(owner: type[Any]) -> list[type]:
    package = owner.__module__.partition(".")[0]
    return [base for base in owner.__mro__ if base.__module__.partition(".")[0] == package]


def is_documented(owner: type[Any], name: str) -> bool:
    """Return whether a member has a docstring, or is described under "Attributes"."""
    member = getattr(owner, name, None)
    if inspect.isroutine(member) or isinstance(member, property):
        return bool(member.__doc__)

    bases = list_own_bases(owner)
    if is_typeddict(owner):  # At run time, a TypedDict has the keys of its parents, but no link to them.
        option_classes = filter(is_typeddict, read_exports().values())
        bases = [
            base for base in option_classes if base.__annotations__.keys() <= owner.__annotations__.keys()
        ]

    for base in bases:
        listed = inspect.cleandoc(base.__doc__ or "").partition("Attributes:\n")[2].partition("\n\n")[0]
        if read_attributes(base).get(name) or f"\n    {name}:" in f"\n{listed}":
            return True
    return False


def _describe_members(owner: type[Any], only: Collection[str] | None) -> Iterator[str]:
    names = list_members(owner)
    if only is not None:
        names = {name for name in names if name in only or name.startswith("__")}
    if issubclass(owner, client.ScalableError) and owner is not client.ScalableError:
        names -= set(dir(client.ScalableError))
    elif inspect.isfunction(owner.__init__) or issubclass(owner, msgspec.Struct):
        yield _describe_function("__init__", owner)
    for name in sorted(filter(_PUBLIC.fullmatch, names)):
        yield _describe(name, getattr(owner, name, None))


def _describe(name: str, value: Any) -> str:
    is_function = inspect.isfunction(value) or inspect.ismethod(value)
    return _describe_function(name, value) if is_function else f"{name} = ..."


def _describe_function(name: str, function: Callable[..., Any]) -> str:
    parameters = [
        each.replace(annotation=each.empty, default=each.default if is_literal(each.default) else ...)
        for each in inspect.signature(function, annotation_format=Format.STRING).parameters.values()
        # Such options have their own class. Griffe would assume that they accept any removed argument.
        if "Unpack[" not in str(each.annotation)
    ]
    return f"def {name}{inspect.Signature(parameters)}: ..."


def is_literal(default: object) -> bool:
    return default is inspect.Parameter.empty or type(default) in (type(None), bool, int, float, str, bytes)


def compare_sdk(old: str, new: str) -> Iterator[tuple[str, str]]:
    def parse(stub: str) -> griffe.Module:
        module = griffe.visit("sdk", Path(SDK_FILE), stub, modules_collection=griffe.ModulesCollection())
        module.modules_collection.set_member("sdk", module)
        return module

    for change in griffe.find_breaking_changes(parse(old), parse(new)):
        value = change.old_value or change.new_value
        parameter = f"({value.name})" if isinstance(value, griffe.Parameter) else ""
        yield f"{change.obj.path}{parameter}", f"has changed: {change.kind.value.lower()}"


def describe_rest(schema: Mapping[str, Any], operations: Collection[str]) -> str:
    """Return these operations without their prose, with one line per path and type."""
    paths = {
        path: stable
        for path, methods in schema["paths"].items()
        if (stable := {m: each for m, each in methods.items() if each["operationId"] in operations})
    }
    kept = {key: schema[key] for key in ("openapi", "info", "components")} | {"paths": paths}
    text = json.dumps(kept, sort_keys=True, separators=(",", ":"))
    text = re.sub(r'"(description|summary)":"(?:[^"\\]|\\.)*"', r'"\1":""', text)
    return re.sub(r'(?<=,)(?="[/A-Z][^"]*":\{)', "\n", text) + "\n"


def compare_rest(old: Path, new: Path) -> Iterator[tuple[str, str]]:
    output = subprocess.check_output([build_program(*OASDIFF), "breaking", "--format=json", old, new])
    for change in json.loads(output):
        if not change["id"].endswith("enum-value-added"):
            yield f"{change['operationId']}.{change['id']}", f"has changed: {change['text']}"
