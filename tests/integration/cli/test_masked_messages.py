"""The commands that read messages work with only the inspect permission."""

import csv
import json

import pytest

from scalable.services.access.authorization import mint_token

TOPIC = "public/default/orders"


@pytest.mark.nightly
def test_support_browses_searches_tails_and_exports(command, monkeypatch):
    command("topics", "create", TOPIC)
    command("produce", TOPIC, "-k", "ada", "-m", '{"id": 1, "name": "Ada"}', "-m", '{"id": 2}')
    assert command("settings", "set", TOPIC, "visibleFields", "value.id, properties.region").status == 0
    assert command("permissions", "grant", TOPIC, "support", "inspect").status == 0
    monkeypatch.setenv("SCALABLE_TOKEN", mint_token(role="support"))

    def read(name, *options):
        result = command("messages", name, TOPIC, "--masked", *options)
        assert result.status == 0, result.err
        return result.out.splitlines()

    first, second = (["(hidden)", f'{{"id":{number}}}'] for number in (1, 2))
    assert [line.split("\t")[1:] for line in read("browse")] == [first, second]
    assert [line.split("\t")[1:] for line in read("search", "--field", "id>1")] == [second]
    assert [line.split("\t")[1:] for line in read("tail", "-n", "1", "--idle", "0.01s")] == [second]
    assert [json.loads(line)["value"] for line in read("export")] == [first[1], second[1]]
    assert [row[2:4] for row in csv.reader(read("export", "--format", "csv"))] == [
        ["key", "value"],
        first,
        second,
    ]

    assert "--masked" in command("messages", "browse", TOPIC).err
    assert command("messages", "browse", TOPIC, "--masked", "--segment-id", "0").status == 2
