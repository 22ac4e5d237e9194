"""Describe the stable SDK and REST API, and find breaking changes. See docs/reference/stability.md."""

import dis
import inspect
import json
import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import griffe
import msgspec

from scalable import client, outbox
from scalable.client.admin import attached, cluster, diagnosis, jobs, migration, reports, segments, webhooks
from scalable.domain.errors import BY_CODE
from tools.go import build_program

STABLE_SINCE = "0.3.0"
RELEASED = Path(__file__).with_name("last_release")
SDK_FILE, REST_FILE = "sdk.txt", "openapi.json"
OASDIFF = ("github.com/oasdiff/oasdiff", "1.39.0")
"""Built when the stable REST API first differs from the release."""

PROVISIONAL_SECTIONS = (
    *("Migrations", "Load", "Problems", "Nodes", "Jobs", "Webhooks", "Attached Pulsar clusters"),
    *("Segments (system)", "Pulsar tools", "Between peers"),
)
PROVISIONAL_EXPORTS = (
    *("AsyncNamespaceWatch", "AsyncTopologyWatch", "SchemaDecoder", "ServiceAddress"),
    *("TopicsChange", "Topology"),
)
_PROVISIONAL_SUBJECTS = (
    *(attached.AttachmentAdmin, cluster.ClusterAdmin, diagnosis.DiagnosisAdmin, jobs.JobAdmin),
    *(migration.MigrationAdmin, reports.ReportAdmin, segments.SegmentAdmin, segments.TopologyAdmin),
    webhooks.WebhookAdmin,
)
PROVISIONAL_METHODS = {
    *(name for subject in _PROVISIONAL_SUBJECTS for name in vars(subject) if not name.startswith("_")),
    *("get_loads", "get_load_history", "report_loads", "report_load_progress", "report_load_history"),
    *("claim_reporter_lease", "release_reporter_lease", "list_nodes", "list_led_topics", "get_metrics"),
}
_PUBLIC = re.compile(r"[A-Za-z]\w*|__(a?(enter|exit|iter|next)|call|contains|getitem|len)__")


def write(directory: Path) -> None:
    """Write the stable interface of this code. Django must be set up."""
    from scalable.api.rest.openapi import openapi_schema

    exports = {name: getattr(module, name) for module in (client, outbox) for name in module.__all__}
    codes = "".join(f"    {code} = ...\n" for code in sorted(BY_CODE))
    directory.mkdir(exist_ok=True)
    (directory / SDK_FILE).write_text(f"{describe_sdk(exports)}class error_codes:\n{codes}")
    (directory / REST_FILE).write_text(describe_rest(openapi_schema()))


def compare(old: Path, new: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and description of each breaking change between two results of `write`."""
    yield from compare_sdk((old / SDK_FILE).read_text(), (new / SDK_FILE).read_text())
    if (old / REST_FILE).read_text() != (new / REST_FILE).read_text():
        yield from compare_rest(old / REST_FILE, new / REST_FILE)


def describe_sdk(exports: Mapping[str, Any]) -> str:
    """Return a flat stub, in which it does not matter which module or private base class has the code."""
    lines = []
    for name in sorted(exports.keys() - PROVISIONAL_EXPORTS):
        if inspect.isclass(value := exports[name]):
            bases = [
                base.__name__
                for base in value.__mro__[1:]
                if base.__name__ in exports or base.__module__ == "builtins"
            ]
            lines.append(f"class {name}({', '.join(bases)}):")
            lines += [f"    {line}" for line in list(_describe_members(value)) or ["..."]]
        else:
            lines.append(_describe(name, value))
    return "\n".join(lines) + "\n"


def _describe_members(owner: type[Any]) -> Iterator[str]:
    names: set[str] = set()
    for base in owner.__mro__:
        if base.__module__.partition(".")[0] == owner.__module__.partition(".")[0]:
            names.update(vars(base), inspect.get_annotations(base))
            if inspect.isfunction(constructor := vars(base).get("__init__")):
                code = dis.get_instructions(constructor)
                names.update(each.argval for each in code if each.opname == "STORE_ATTR")
    if owner in (client.Admin, client.AsyncAdmin):
        names -= PROVISIONAL_METHODS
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
        each.replace(annotation=each.empty, default=each.default if _is_literal(each.default) else ...)
        for each in inspect.signature(function).parameters.values()
        # Such options have their own class. Griffe would assume that they accept any removed argument.
        if "Unpack[" not in str(each.annotation)
    ]
    return f"def {name}{inspect.Signature(parameters)}: ..."


def _is_literal(default: object) -> bool:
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


def describe_rest(schema: Mapping[str, Any]) -> str:
    """Return the stable operations without their prose, with one line per path and type."""
    paths = {
        path: stable
        for path, methods in schema["paths"].items()
        if (stable := {m: each for m, each in methods.items() if each["tags"][0] not in PROVISIONAL_SECTIONS})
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
