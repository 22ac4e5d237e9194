"""Generate reference tables from the code.

Each table is a function that yields the header and then the rows. Descriptions come from the docstring below
each attribute.
"""

import ast
import inspect
import json
import os
import re
from collections.abc import Callable, Iterator
from itertools import groupby, pairwise
from typing import TYPE_CHECKING

import django
import msgspec

from scalable import settings as server_settings
from scalable.cli import exit_codes
from scalable.client.connection import RETRIABLE_ERRORS
from scalable.domain.access import READ_ACTION
from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.policy import ATTRIBUTES, AutoScalePolicy, resolve
from scalable.domain.configuration.settings import SETTINGS
from scalable.domain.configuration.values import Choice, MessageParts, Quantity
from scalable.domain.errors import BY_CODE, ScalableError
from scalable.domain.jobs import OPTIONS
from tools import interface
from tools.attributes import read_attributes, read_docstring
from tools.docs.markdown import code, prose

if TYPE_CHECKING:
    from scalable.api.core.endpoint import Endpoint

Rows = Iterator[tuple[object, ...]]

PATH_ABBREVIATIONS = {
    "TOPIC": "/admin/v2/scalable/{tenant}/{namespace}/{topic}",
    "NAMESPACE": "/admin/v2/namespaces/{tenant}/{namespace}",
    "CLASSIC": "/admin/v2/persistent/{tenant}/{namespace}/{topic}",
    "SEGMENT": "/admin/v2/segments/{tenant}/{namespace}/{topic}/{descriptor}",
}
TABLES: dict[str, Callable[..., Rows]] = {}


def render(name: str, *arguments: str) -> Iterator[str]:
    header, *rows = TABLES[name](*arguments)
    lines = []
    for row in (header, ["---"] * len(header), *rows):
        cells = [prose(str(cell)).replace("|", r"\|") for cell in row]
        lines.append(f"| {' | '.join(cells)} |")

    # The code cites pages by their path in the repository.
    yield "\n".join(lines).replace("](docs/", "](../")


def render_rest_sections() -> Iterator[str]:
    yield "\n".join(f"* `{name}` stands for `{path}`." for name, path in PATH_ABBREVIATIONS.items())
    for tag in server_settings.REST_TAGS:
        yield f"### {tag}"
        yield from render("endpoints", tag)


def table(function: Callable[..., Rows]) -> Callable[..., Rows]:
    TABLES[function.__name__] = function
    return function


def _set_up_django() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "scalable.settings")
    django.setup()


def _load_endpoints() -> list[Endpoint]:
    _set_up_django()
    from scalable.api.rest.urls import ENDPOINTS  # It imports the models.

    return ENDPOINTS


@table
def audit_actions() -> Rows:
    """List the actions that endpoints declare, and those that any other code records."""
    yield "Subject", "Actions"
    actions = {READ_ACTION, *(each.audit for each in _load_endpoints() if each.audit)}
    actions |= {f"{level}.{setting.action}" for setting in SETTINGS.values() for level in setting.levels}
    for path in (server_settings.BASE_DIR / "scalable").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(
                    func=ast.Attribute(value=ast.Name(id="audit" | "audit_service"), attr="record"),
                    args=[ast.Constant(value=str(action)), *_],
                ):
                    actions.add(action)
    for subject, names in groupby(sorted(actions), key=lambda name: name.partition(".")[0]):
        yield subject.capitalize(), code(*names)


@table
def declared_settings() -> Rows:
    yield "Setting", "Of", "Values", "Meaning"
    for setting in SETTINGS.values():
        match setting.type:
            case Quantity(units=units, unlimited=unlimited):
                values = f"Such as {units.example}" + (f", or {code(unlimited)}" if unlimited else "")
            case Choice(labels=labels):
                values = code(*labels)
            case MessageParts():
                values = f"A list of {code('key', 'properties.NAME', 'value.PATH')}, or {code('none')}"
            case _:
                values = code("true", "false") if setting.type.kind == "switch" else "A list"
        yield code(setting.name), ", ".join(setting.levels), values, setting.help


@table
def stable_sdk() -> Rows:
    yield "Part", "Stable names"
    for name, members in interface.STABLE["classes"].items():
        yield code(name), code(*members)
    yield "Functions and constants", code(*interface.STABLE["functions_and_constants"])
    yield "Errors, with their fields and codes", code(*interface.STABLE["errors"])


@table
def exceptions() -> Rows:
    """List the exported subclasses of `ScalableError`."""
    yield "Exception", "Subclass of", "Code", "Fields", "Message"
    for name, error in sorted(interface.read_exports().items()):
        if inspect.isclass(error) and issubclass(error, ScalableError) and error is not ScalableError:
            bases = code(*(base.__name__ for base in error.__bases__))
            error_code = code(error.code) if error.code else ""
            message = _show_placeholders(error.message_template) or (error.__doc__ or "").partition("\n")[0]
            yield code(name), bases, error_code, code(*error.field_names()), message


@table
def stable_operations() -> Rows:
    yield "Section", "Stable operations"
    for section, names in interface.STABLE["operations"].items():
        yield section, code(*names)


@table
def endpoints(tag: str) -> Rows:
    yield "Request", "Permission", "Purpose", "Query parameters"
    for each in _load_endpoints():
        if each.tag == tag:
            path = re.sub(r"<str:(\w+)>", r"{\1}", f"/{each.route}")
            for name, prefix in PATH_ABBREVIATIONS.items():
                path = path.replace(prefix, name)
            query = (field.encode_name for field in msgspec.structs.fields(each.query))
            yield code(f"{each.method} {path}"), code(each.permission), f"{each.summary}.", code(*query)


@table
def exit_statuses() -> Rows:
    yield "Status", "Meaning"
    yield 0, "Success."
    for name, description in read_attributes(exit_codes).items():
        yield getattr(exit_codes, name), description


@table
def guards() -> Rows:
    yield "Guard", "Meaning"
    descriptions = read_attributes(GuardCode)
    for guard in GuardCode:
        yield code(guard), descriptions[guard.name]


@table
def job_options() -> Rows:
    yield "Kind", "Options"
    for kind, options in OPTIONS.items():
        yield code(kind), code(*sorted(options))


@table
def page_sizes() -> Rows:
    _set_up_django()
    from scalable.api.rest.openapi import openapi_schema  # It imports the models.

    yield "Default limit", "Maximum limit", "Operations"
    operations: dict[tuple[int, int], list[str]] = {}
    for methods in openapi_schema()["paths"].values():
        for parameter in methods.get("get", {}).get("parameters", []):
            if parameter["name"] == "limit":
                sizes = parameter["schema"]["default"], parameter["schema"]["maximum"]
                operations.setdefault(sizes, []).append(methods["get"]["operationId"])
    for (default, maximum), names in sorted(operations.items()):
        yield f"{default:,}", f"{maximum:,}", code(*sorted(names))


@table
def policy_fields(group: str) -> Rows:
    """List the `pip-483` fields, or the `extensions`, which start at `entryBucketLane`."""
    yield "Field", "Default (`recommended`)", "`pip-483`", "Description"
    descriptions = read_attributes(AutoScalePolicy)
    defaults = resolve().policy.to_json()
    specified = resolve({"profile": "pip-483"}).policy.to_json()
    names = [name for name in defaults if name != "profile"]
    boundary = names.index("entryBucketLane")
    for name in {"pip-483": names[:boundary], "extensions": names[boundary:]}[group]:
        changed = json.dumps(specified[name]) if specified[name] != defaults[name] else ""
        yield code(name), json.dumps(defaults[name]), changed, descriptions[ATTRIBUTES[name]]


@table
def retriable_errors() -> Rows:
    yield "Exception", "Code"
    for error_code, error in sorted(BY_CODE.items()):
        if error in RETRIABLE_ERRORS:
            yield code(error.__name__), code(error_code)


@table
def settings(section: str) -> Rows:
    """List the variables that `scalable/settings.py` reads below the comment `# <section>`."""
    yield "Setting", "Default", "Description"
    source = inspect.getsource(server_settings)
    sections = re.split(r"\n\n# (.+)\n\n", source)
    body = dict(zip(sections[1::2], sections[2::2], strict=True))[section]
    for statement, following in pairwise([*ast.parse(body).body, ast.Pass()]):
        for node in ast.walk(statement):
            match node:
                case ast.Call(
                    func=ast.Attribute(value=ast.Name(id="env"), attr=reader),
                    args=[ast.Constant(value=str(name)), *default],
                ):
                    if not (text := read_docstring(following)):
                        raise ValueError(f"Add a docstring below {name} in scalable/settings.py.")
                    names = (name, f"{name}_FILE") if reader in {"secret", "public_key"} else (name,)
                    yield code(*names), _default(default[0]) if default else "", text


def _default(expression: ast.expr) -> str:
    try:
        value = eval(ast.unparse(expression), {"MIB": server_settings.MIB})
    except NameError:  # It depends on another setting, which the description explains.
        return "derived"
    return "" if value == "" else code(value if isinstance(value, str) else json.dumps(value))


@table
def errors() -> Rows:
    yield "Code", "HTTP", "Close", "Message", "What to do"
    for error_code, kind in sorted(BY_CODE.items()):
        texts = kind.message_template, f"{kind.hint_template} {kind.__doc__ or ''}"
        yield code(error_code), kind.http_status, kind.close_code, *map(_show_placeholders, texts)


def _show_placeholders(template: str) -> str:
    """Drop conversions such as `!r`, and show each placeholder as code unless it is in a code span."""
    return re.sub(r"(`.*?`)|{(\w+).*?}", lambda match: match[1] or f"`{{{match[2]}}}`", template)
