"""The check for breaking changes to the stable SDK and REST API."""

import copy
import re
from pathlib import Path

import pytest

from launch.processes.process import ROOT
from launch.programs import programs_home
from scalable import client
from scalable.api.rest.openapi import openapi_schema
from scalable.client.admin.webhooks import WebhookAdmin
from scalable.client.blocking.consumers import BlockingConsumer
from tools import interface

pytestmark = pytest.mark.core

TOPIC = "/admin/v2/scalable/{tenant}/{namespace}/{topic}"


def test_stable_exports_and_operations_exist() -> None:
    assert not interface.STABLE_EXPORTS - interface.read_exports().keys()
    assert not interface.STABLE_OPERATIONS - interface.list_operations(openapi_schema())


def test_stable_members_exist_and_are_documented() -> None:
    exports = interface.read_exports()
    missing, undocumented = [], []

    for class_name, names in interface.STABLE["classes"].items():
        variants = [exports[variant] for variant in (class_name, f"Async{class_name}") if variant in exports]
        for name in names:
            owners = [owner for owner in variants if name in interface.list_members(owner)]
            if not owners:
                missing.append(f"{class_name}.{name}")
            undocumented += [
                f"{owner.__name__}.{name}" for owner in owners if not interface.is_documented(owner, name)
            ]

    assert (missing, undocumented) == ([], [])


def test_exports_are_in_the_reference() -> None:
    text = "".join((ROOT / "docs/reference" / name).read_text() for name in ("sdk.md", "outbox.md"))

    sections = re.findall(r"^### (\w+)$", text, re.MULTILINE)
    table_rows = re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)
    assert not interface.read_exports().keys() - {*sections, *table_rows}


@pytest.mark.nightly
def test_recorded_name_is_protected_even_if_it_is_not_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setitem(interface.STABLE["classes"], "Admin", ["list_webhooks", "create_webhook"])
        interface.write(tmp_path / "released")
    monkeypatch.delattr(WebhookAdmin, "list_webhooks")
    assert list(dict(interface.compare(tmp_path / "released", tmp_path))) == ["sdk.Admin.list_webhooks"]


def test_only_breaking_changes_to_the_stable_sdk_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    exports = {name: getattr(client, name) for name in client.__all__}
    monkeypatch.setattr(client.Producer, "unlisted", lambda self: None, raising=False)
    old = interface.describe_sdk(exports, stable_only=True)
    monkeypatch.delattr(client.Producer, "unlisted")
    del exports["Topology"]
    monkeypatch.delattr(WebhookAdmin, "list_webhooks")
    monkeypatch.setattr(client.Producer, "added", lambda self: None, raising=False)
    assert not dict(interface.compare_sdk(old, interface.describe_sdk(exports)))

    del exports["Worker"]
    monkeypatch.delattr(BlockingConsumer, "__iter__")
    monkeypatch.setattr(client.AsyncAdmin, "get_topic", lambda self, name: None)
    monkeypatch.setitem(client.Admin.__init__.__kwdefaults__ or {}, "timeout_seconds", 1)
    monkeypatch.delitem(client.StreamOptions.__annotations__, "exclusive")
    assert dict(interface.compare_sdk(old, interface.describe_sdk(exports))).keys() >= {
        "sdk.Worker",
        "sdk.QueueConsumer.__iter__",
        "sdk.AsyncAdmin.get_topic(topic)",
        "sdk.Admin.__init__(timeout_seconds)",
        "sdk.StreamOptions.exclusive",
    }


@pytest.mark.nightly
@pytest.mark.skipif(
    not (programs_home() / "oasdiff").exists(), reason="`./run check` has not needed to build oasdiff yet"
)
def test_only_breaking_changes_to_the_stable_rest_api_are_found(tmp_path: Path) -> None:
    old, new, schema = tmp_path / "old.json", tmp_path / "new.json", copy.deepcopy(openapi_schema())
    old.write_text(interface.describe_rest(schema, interface.STABLE_OPERATIONS))
    paths, subscription = schema["paths"], schema["components"]["schemas"]["SubscriptionSummary"]
    del paths["/admin/v2/schedules"]
    subscription["properties"]["added"] = {"type": "string"}
    new.write_text(interface.describe_rest(schema, interface.STABLE_OPERATIONS))
    assert not dict(interface.compare_rest(old, new))

    del paths[TOPIC]["delete"], subscription["properties"]["msgBacklog"]
    paths[TOPIC]["get"]["parameters"].append({"in": "query", "name": "added", "required": True, "schema": {}})
    new.write_text(interface.describe_rest(schema, interface.STABLE_OPERATIONS))
    found = dict(interface.compare_rest(old, new))
    assert {"deleteTopic", "getTopic", "getStatsSummary"} <= {name.partition(".")[0] for name in found}
