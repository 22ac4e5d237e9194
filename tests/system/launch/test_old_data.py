"""The real code of old releases stores data. This code migrates the database, and finds all of it."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from launch.processes.process import ROOT
from scalable.client import (
    Admin,
    CheckpointConsumer,
    Forbidden,
    QueueConsumer,
    SchemaDecoder,
    StreamConsumer,
    Unauthenticated,
    checkpoint_from_text,
)
from tests.support.client import old_data
from tests.support.client.old_data import CUSTOMERS, ORDERS, REMINDERS, get_number, make_order
from tests.support.upgrades import check_out_or_skip, empty_database, serve
from tools.sandbox import token

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(600)]

COMMITS = {"0.3": "d0def5d7", "0.9.0": "995a45cc7"}
TOKEN = token("admin")
TIMEOUT_SECONDS = 60


@dataclass
class Upgraded:
    """A node of this code, and the output of `old_data.py`."""

    url: str
    admin: Admin
    stored: dict[str, Any]

    def list_unfinished(self, subscription: str) -> list[int]:
        finished = self.stored["finished"].get(subscription, ())
        return [number for number in range(len(self.stored["ids"])) if number not in finished]


@pytest.fixture(scope="module", params=COMMITS)
def upgraded(request, sandbox, tmp_path_factory):
    release = check_out_or_skip(COMMITS[request.param], tmp_path_factory.mktemp("release") / "code")

    with empty_database(sandbox) as environment:
        with serve(release, sandbox, environment) as url:
            variables = {"PYTHONPATH": str(release), "SCALABLE_URL": url, "SCALABLE_TOKEN": TOKEN}
            command = [sys.executable, "-P", old_data.__file__]
            stored = json.loads(subprocess.check_output(command, env=os.environ | variables, timeout=300))
        assert Path(stored["sdk"]).is_relative_to(release)

        with serve(ROOT, sandbox, environment) as url, Admin(url, TOKEN) as admin:
            yield Upgraded(url, admin, stored)


def receive(consumer, count):
    return [consumer.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(count)]


def group_by_key(numbers):
    """Keep the order within each key, which is all that an ordered consumer promises."""
    by_key = {}
    for number in numbers:
        by_key.setdefault(make_order(number)["key"] or number, []).append(number)
    return by_key


def test_every_message_is_read_in_key_order(upgraded):
    ids = upgraded.stored["ids"]
    with StreamConsumer(upgraded.url, ORDERS, "unread", TOKEN) as consumer:
        messages = receive(consumer, len(ids))
        consumer.acknowledge_batch(messages)

    assert group_by_key(map(get_number, messages)) == group_by_key(range(len(ids)))
    for message in messages:
        order = make_order(get_number(message))
        assert {field: getattr(message, field) for field in order} == order
        assert [message.message_id.segment_id, message.message_id.offset] == ids[get_number(message)]

    assert {segment_id for segment_id, _ in ids} == {0, 1, 2, 3}
    assert upgraded.admin.peek(ORDERS, "unread") == []
    assert upgraded.admin.get_properties(ORDERS) == old_data.TOPIC_PROPERTIES


@pytest.mark.parametrize("subscription", ["stream", "by-key"])
def test_stream_continues_with_its_unacknowledged_messages(upgraded, subscription):
    unfinished = upgraded.list_unfinished(subscription)
    with StreamConsumer(upgraded.url, ORDERS, subscription, TOKEN) as consumer:
        messages = receive(consumer, len(unfinished))
        consumer.acknowledge_batch(messages)

    assert group_by_key(map(get_number, messages)) == group_by_key(unfinished)
    assert upgraded.admin.peek(ORDERS, subscription) == []


def test_queue_delivers_its_unacknowledged_messages(upgraded):
    unfinished = upgraded.list_unfinished("queue")
    with QueueConsumer(upgraded.url, ORDERS, "queue", TOKEN) as consumer:
        messages = receive(consumer, len(unfinished))
        consumer.acknowledge_batch(messages)

    assert sorted(map(get_number, messages)) == unfinished
    assert upgraded.admin.peek(ORDERS, "queue") == []


def test_groups_continue_from_the_commit_and_from_a_saved_checkpoint(upgraded):
    unfinished = upgraded.list_unfinished("group")
    saved = checkpoint_from_text(upgraded.stored["checkpoint"])

    for options in ({"group": "group"}, {"group": "restored", "initial_position": saved}):
        with CheckpointConsumer(upgraded.url, ORDERS, TOKEN, **options) as consumer:
            messages = receive(consumer, len(unfinished))
        assert group_by_key(map(get_number, messages)) == group_by_key(unfinished), options


def test_delayed_messages_keep_their_times(upgraded):
    with QueueConsumer(upgraded.url, REMINDERS, "queue", TOKEN) as consumer:
        (due,) = consumer.receive_batch(timeout_seconds=TIMEOUT_SECONDS)
        consumer.acknowledge(due)

    (waiting,) = upgraded.admin.peek(REMINDERS, "queue")
    assert due.value == b"soon"
    assert (waiting["key"], waiting["deliverAtMs"]) == ("ada", upgraded.stored["due_ms"])


def test_each_schema_version_decodes_its_message(upgraded):
    with StreamConsumer(upgraded.url, CUSTOMERS, "new", TOKEN) as consumer:
        messages = receive(consumer, len(old_data.RECORDS))
    schemas = upgraded.admin.list_schemas(CUSTOMERS)
    decoder = SchemaDecoder(upgraded.admin)
    records = [decoder.decode(CUSTOMERS, message.value, message.schema_version) for message in messages]

    assert [json.loads(schema["data"]) for schema in schemas] == list(map(json.loads, old_data.SCHEMAS))
    assert [message.schema_version for message in messages] == [schema["version"] for schema in schemas]
    assert records == old_data.RECORDS


def test_grants_are_the_same(upgraded):
    admin = upgraded.admin
    grants = {(grant["scope"], grant["role"]): sorted(grant["actions"]) for grant in admin.search_grants()}

    assert grants == old_data.GRANTS | {("/", "monitor"): ["metrics"]}
    assert admin.get_tenant(old_data.TENANT)["adminRoles"] == ["owner"]
    assert admin.get_subscription(ORDERS, "unread")["roles"] == ["billing"]


def test_tokens_allow_the_same(upgraded):
    tokens = upgraded.stored["tokens"]

    with Admin(upgraded.url, tokens["valid"]) as billing:
        assert billing.browse_messages(ORDERS, count=1)["messages"]
        with pytest.raises(Forbidden):
            billing.browse_messages(CUSTOMERS)

    with Admin(upgraded.url, tokens["revoked"]) as revoked, pytest.raises(Unauthenticated):
        revoked.get_topic(ORDERS)
