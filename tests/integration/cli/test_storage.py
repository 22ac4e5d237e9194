"""The `storage` commands."""

from tests.support.cli import Command


def test_most_specific_policy_applies(command: Command) -> None:
    topic = "public/default/stored"
    command("topics", "create", topic)
    for arguments, source in (
        (["set", "public/default", "--backend", "postgres"], "namespace"),
        (["set", topic, "--backend", "postgres"], "topic"),
        (["remove", "public/default"], "topic"),
        (["remove", topic], "server"),
    ):
        assert command("storage", *arguments).status == 0
        assert command("-o", "json", "storage", "get", topic).body["source"] == source
