"""The check for breaking changes to the stable SDK and REST API."""

import copy
from pathlib import Path

import pytest

from launch.programs import programs_home
from scalable import client
from scalable.api.rest.openapi import openapi_schema
from scalable.client.admin.webhooks import WebhookAdmin
from scalable.client.blocking.consumers import BlockingConsumer
from tools import interface

TOPIC = "/admin/v2/scalable/{tenant}/{namespace}/{topic}"


def test_only_breaking_changes_to_the_stable_sdk_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    exports = {name: getattr(client, name) for name in client.__all__}
    old = interface.describe_sdk(exports)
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


@pytest.mark.slow
@pytest.mark.skipif(
    not (programs_home() / "oasdiff").exists(), reason="`./run check` has not needed to build oasdiff yet"
)
def test_only_breaking_changes_to_the_stable_rest_api_are_found(tmp_path: Path) -> None:
    old, new, schema = tmp_path / "old.json", tmp_path / "new.json", copy.deepcopy(openapi_schema())
    old.write_text(interface.describe_rest(schema))
    paths, subscription = schema["paths"], schema["components"]["schemas"]["SubscriptionSummary"]
    del paths["/admin/v2/schedules"]
    subscription["properties"]["added"] = {"type": "string"}
    new.write_text(interface.describe_rest(schema))
    assert not dict(interface.compare_rest(old, new))

    del paths[TOPIC]["delete"], subscription["properties"]["msgBacklog"]
    paths[TOPIC]["get"]["parameters"].append({"in": "query", "name": "added", "required": True, "schema": {}})
    new.write_text(interface.describe_rest(schema))
    found = dict(interface.compare_rest(old, new))
    assert {"deleteTopic", "getTopic", "getStatsSummary"} <= {name.partition(".")[0] for name in found}
