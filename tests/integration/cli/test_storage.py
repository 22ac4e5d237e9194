"""The `storage` command."""

import pytest

from tests.support.cli import Command


@pytest.mark.nightly
def test_most_specific_policy_applies(command: Command) -> None:
    topic = "public/default/stored"
    command("topics", "create", topic)
    for arguments, source in (
        (["set", "public/default", "storageBackend", "postgres"], "namespace"),
        (["set", topic, "storageBackend", "postgres"], "topic"),
        (["remove", "public/default", "storageBackend"], "topic"),
        (["remove", topic, "storageBackend"], "server"),
    ):
        assert command("settings", *arguments).status == 0
        assert command("-o", "json", "storage", "get", topic).body["source"] == source
