"""Read the messages of a real broker's native topics."""

import json
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import urlencode

import pytest

from scalable.domain.names import TopicName
from scalable.models import AuditEvent
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.broker import Brokers
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.frames import SIZE, encode_head
from tests.support.attached import poll
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import ROOT, Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
HOUR_MS = 3_600_000


class Native:
    """A topic in Pulsar, whose values are JSON objects with ascending numbers."""

    def __init__(self, rest: Rest, admin: PulsarAdmin, namespace: str) -> None:
        self.rest, self.admin, self.namespace = rest, admin, namespace
        self.path = f"scalable/{namespace}/orders"
        self.mirror = f"{ROOT}/pulsar.prod.{namespace}/orders"
        self.started_at_ms = time.time_ns() // 1_000_000 - HOUR_MS
        self.count = 0

    def time_of(self, number: int) -> int:
        return self.started_at_ms + number * 10_000

    def send(self, segment_id: int, batch_sizes: Sequence[int], **options: Any) -> None:
        topic = scalable_topics.read_topic(self.admin, TopicName.resolve(f"{self.namespace}/orders"))
        assert topic
        self.send_to(topic.segment_topics[segment_id], batch_sizes, **options)

    def send_to(self, name: str, batch_sizes: Sequence[int], *, padding: int = 0, **fields: Any) -> None:
        """Send one compressed batch for each size. Its time is that of its first number."""
        with Brokers(self.admin) as brokers:
            broker = brokers.find_owner(name)
            broker.request(
                commands.Producer(topic=name, producer_id=1, request_id=1), commands.ProducerSuccess
            )
            for size in batch_sizes:
                entry = self._encode(size, padding, fields)
                send = commands.Send(producer_id=1, sequence_id=self.count, num_messages=size)
                broker._socket.sendall(encode_head(send, len(entry)) + entry)
                frame = broker.receive(time.monotonic() + 30)
                assert frame
                assert isinstance(frame[0], commands.SendReceipt), frame
                self.count += size

    def _encode(self, size: int, padding: int, fields: dict[str, Any]) -> bytes:
        plain = b""
        for number in range(self.count, self.count + size):
            value = json.dumps({"number": number, "padding": " " * padding}).encode()
            single = commands.SingleMessageMetadata(payload_size=len(value), partition_key=f"k{number % 3}")
            plain += _with_size(single) + value

        metadata = commands.MessageMetadata(
            producer_name="shop",
            sequence_id=self.count,
            publish_time=self.time_of(self.count),
            num_messages_in_batch=size,
            **{"compression": commands.Compression.ZLIB, "uncompressed_size": len(plain), **fields},
        )
        return _with_size(metadata) + zlib.compress(plain, level=0)

    def start_new_ledgers(self) -> None:
        self.admin.request("PUT", f"namespaces/{self.namespace}/unload")

    def page(self, **query: object) -> Any:
        return self.rest.json(f"{self.mirror}/messages?{urlencode({'maxValueBytes': 30, **query})}")

    def read(self, **query: object) -> list[int]:
        """Return the numbers of all pages."""
        pages = [self.page(**query)]
        while pages[-1]["hasMore"]:
            pages.append(self.page(**{**query, "cursor": pages[-1]["cursor"]}))
        assert not any(page["skipped"] for page in pages)
        return [number for page in pages for number in numbers(page)]


def _with_size(message: Any) -> bytes:
    encoded: bytes = message.SerializeToString()
    return SIZE.pack(len(encoded)) + encoded


def numbers(page: Any) -> list[int]:
    return [int(message["value"].split(",")[0].split()[1]) for message in page["messages"]]


@pytest.fixture
def native(rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> Iterator[Native]:
    with pulsar_cluster.admin() as admin:
        forever = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
        admin.request("POST", f"namespaces/{pulsar_namespace}/retention", json=forever)
        native = Native(rest, admin, pulsar_namespace)
        admin.request("PUT", native.path)

        urls = {"adminUrl": pulsar_cluster.admin_url, "serviceUrl": pulsar_cluster.service_url}
        body = {**urls, "namespaces": [pulsar_namespace], "allows": ["messages"]}
        assert rest.call("PUT", CLUSTER, body).status_code == 204
        poll()
        yield native


def test_pages_cross_batches_ledgers_and_segments_in_both_directions(native: Native) -> None:
    assert native.read() == native.read(order="newest") == []
    native.send(0, [1] * 20 + [10])
    native.start_new_ledgers()
    native.send(0, [5, 1, 4])
    native.admin.request("POST", f"{native.path}/split/0")
    for segment_id in (1, 2, 2, 1):
        native.send(segment_id, [3, 2])

    everything = list(range(60))
    for count in (7, 100):
        assert native.read(count=count) == everything
        assert native.read(count=count, order="newest") == everything[::-1]

    period = {"sinceMs": native.time_of(12), "untilMs": native.time_of(45), "count": 20}
    assert native.read(**period) == everything[12:45]
    assert native.read(**period, order="newest") == everything[12:45][::-1]
    assert native.read(sinceMs=native.time_of(30), segmentId=0) == everything[30:40]
    assert native.read(field="number>=57", count=2) == [57, 58, 59]
    assert native.read(text="K1", order="newest", count=6) == everything[1::3][::-1]

    message = native.page(field="number=24")["messages"][0]
    assert (message["offset"], message["key"], message["producerName"]) == (-1, "k0", "shop")
    assert native.page(segmentId=0, pulsarId=message["pulsarId"], count=1)["messages"] == [message]


def test_tail_follows_a_split_before_the_next_poll(native: Native) -> None:
    native.send(0, [3])
    idle = native.page(cursor=native.page(order="newest", count=1)["tailCursor"])
    assert (idle["messages"], idle["hasMore"]) == ([], False)

    native.send(0, [2])
    native.admin.request("POST", f"{native.path}/split/0")
    native.send(2, [2])
    page = native.page(cursor=idle["cursor"])
    assert (numbers(page), page["hasMore"], page["skipped"]) == ([3, 4, 5, 6], False, False)

    native.send(1, [1])
    assert numbers(native.page(cursor=page["cursor"])) == [7]
    assert native.rest.error("GET", f"{native.mirror}/messages?key=a&cursor={page['cursor']}")[0] == 400


@pytest.mark.nightly
def test_large_and_unreadable_entries(native: Native, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.services.backends.pulsar_pages.READ_AHEAD_BYTES", 100_000)
    native.send(0, [1] * 8, padding=60_000)
    assert native.read() == native.read(order="newest")[::-1] == list(range(8))

    native.send(0, [2], uncompressed_size=2**30)
    native.send(0, [1])
    page = native.page(order="newest", count=2)
    assert (numbers(page), page["skipped"]) == ([10], True)
    assert numbers(native.page(cursor=page["cursor"], count=2)) == [7, 6]


def test_reading_needs_allowance_and_permission_and_leaves_only_an_audit_event(
    rest: Rest, native: Native
) -> None:
    peek = f"{native.mirror}/subscriptions/billing/peek"
    native.admin.request("PUT", f"{native.path}/subscriptions/billing")
    assert rest.json(peek) == {"messages": [], "complete": True}
    native.send(0, [1, 1, 1])
    assert rest.error("GET", peek) == (412, "backlog_age_unknown")
    assert rest.error("GET", peek.replace("billing", "missing")) == (404, "subscription_not_found")

    ada, messages = Rest("ada"), f"{native.mirror}/messages?sinceMs={native.time_of(1)}"
    assert rest.call("POST", f"{native.mirror}/permissions/ada", ["lookup"]).status_code == 204
    assert ada.error("GET", messages) == (403, "forbidden")
    assert rest.call("POST", f"{native.mirror}/permissions/ada", ["read"]).status_code == 204
    assert numbers(ada.json(messages)) == [1, 2]
    assert ada.json(native.mirror)["capabilities"] == ["readMessages", "readSchemas"]
    assert AuditEvent.objects.filter(action="topic.read", actor="ada").count() == 1

    subscriptions = native.admin.get(f"{native.path}/segments/0/stats")["subscriptions"]
    assert {name: stats["msgBacklog"] for name, stats in subscriptions.items()} == {"billing": 3}

    assert rest.call("POST", CLUSTER, {"allows": []}).status_code == 204
    assert ada.error("GET", messages) == (412, "not_allowed_by_cluster")


def test_dead_letter_has_the_schema_of_an_original_that_the_user_may_see(rest: Rest, native: Native) -> None:
    record = {"type": "record", "name": "Order", "fields": [{"name": "number", "type": "int"}]}
    schema = {"type": "AVRO", "schema": json.dumps(record), "properties": {}}
    native.admin.request("PUT", f"{native.path}-billing-DLQ")
    native.admin.request("POST", f"schemas/{native.namespace}/orders/schema", json=schema)
    assert rest.call("POST", CLUSTER, {"allows": ["messages", "produce"]}).status_code == 204
    poll()

    dead_letters = f"{native.mirror}-billing-DLQ"
    for origin in (f"{native.namespace}/orders", "other/namespace/orders", f"{native.namespace}/missing"):
        message = {"value": "T", "properties": {"REAL_TOPIC": f"topic://{origin}"}}  # Avro's form of 42.
        assert rest.call("POST", f"{dead_letters}/messages", message).status_code < 300

    def list_decoded(client: Rest) -> list[bool]:
        messages = client.json(f"{dead_letters}/messages?decode=true")["messages"]
        return ["number" in json.dumps(message) for message in messages]

    assert rest.call("POST", f"{dead_letters}/permissions/ada", ["read"]).status_code == 204
    assert list_decoded(Rest("ada")) == [False, False, False]
    assert rest.call("POST", f"{native.mirror}/permissions/ada", ["lookup"]).status_code == 204
    assert list_decoded(Rest("ada")) == [True, False, False]
    assert rest.json(f"{dead_letters}/messages?field=number=42")["messages"]


@pytest.mark.nightly
def test_returning_reader_of_a_recreated_topic_is_listed(rest: Rest, native: Native) -> None:
    assert native.read() == []
    native.admin.request("DELETE", f"{native.path}?force=true")
    native.admin.request("PUT", native.path)
    native.send(0, [1])

    # This read would be recorded for the old topic, and allowed by the old topic's grants.
    assert rest.error("GET", f"{native.mirror}/messages") == (404, "topic_deleted")

    poll()
    assert rest.json(f"{native.mirror}/reads")["reads"] == []
    assert native.read() == [0]
    assert [reads["actor"] for reads in rest.json(f"{native.mirror}/reads")["reads"]] == ["admin"]


def test_migrated_partitions_are_read_before_the_new_segments(native: Native) -> None:
    native.admin.request("DELETE", native.path)
    native.admin.request("PUT", f"persistent/{native.namespace}/orders/partitions", json=1)
    native.send_to(f"persistent://{native.namespace}/orders-partition-0", [2])
    native.admin.request("POST", f"{native.path}/migrate", params={"force": True})
    poll()
    native.send(1, [2])
    assert native.read() == [0, 1, 2, 3]


@pytest.mark.nightly
def test_page_says_that_retention_has_deleted_the_rest(native: Native) -> None:
    native.send(0, [1, 1, 1])
    cursor = native.page(count=1)["cursor"]
    native.admin.request("DELETE", f"namespaces/{native.namespace}/retention")
    native.start_new_ledgers()

    # Pulsar applies the retention to its loaded topics every two minutes.
    wait_until(lambda: not native.page()["messages"], "the deletion of the ledger", timeout_seconds=260)
    assert native.page(cursor=cursor)["skipped"]

    native.send(0, [1])
    page = native.page(cursor=cursor)
    assert (numbers(page), page["skipped"]) == ([3], True)
    assert native.read(order="newest") == [3]
