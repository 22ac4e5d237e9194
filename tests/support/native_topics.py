"""Scalable topics of a real broker."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import pytest

from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.records import parse_entry
from tests.support.attached import poll
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, send, single_entry
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import ROOT, Rest, drive

REQUEST = PulsarAdmin.request
"""Reaches the broker even while a test injects faults into the server's requests."""
Fault = Callable[[str, str, Callable[[], httpx.Response]], httpx.Response]


@contextmanager
def network(fault: Fault) -> Iterator[None]:
    """Pass this server's requests through `fault`, which gets the method, the path and the real call."""

    def request(admin: PulsarAdmin, method: str, path: str, **options: Any) -> httpx.Response:
        return fault(method, path, lambda: REQUEST(admin, method, path, **options))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PulsarAdmin, "request", request)
        yield


class PulsarTopic:
    """A topic in Pulsar, as its applications and its operator use it."""

    def __init__(self, cluster: PulsarCluster, admin: PulsarAdmin, path: str) -> None:
        self.cluster = cluster
        self.admin = admin
        self.path = path
        self.namespace = path.rpartition("/")[0]
        self.call("PUT")

    def call(self, method: str, suffix: str = "") -> Any:
        response = REQUEST(self.admin, method, f"scalable/{self.path}{suffix}")
        return response.json() if response.content else None

    def set_namespace_retention(self, *, minutes: int) -> None:
        retention = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1 if minutes else 0}
        REQUEST(self.admin, "POST", f"namespaces/{self.namespace}/retention", json=retention)

    def delete_cursor(self, subscription: str, segment_id: int) -> None:
        segment = self.segment(segment_id).removeprefix("segment://")
        REQUEST(self.admin, "DELETE", f"segments/{segment}/subscription/{subscription}")

    def segment(self, segment_id: int) -> str:
        return str(self.call("GET", "/stats")["layout"]["segments"][str(segment_id)]["name"])

    @contextmanager
    def consumer(self, subscription: str, segment_id: int = 0, **fields: Any) -> Iterator[RawClient]:
        """Subscribe as Apache's queue consumer does."""
        fields = {"sub_type": commands.SubType.SHARED, "consumer_id": 1, "request_id": 1, **fields}
        command = commands.Subscribe(topic=self.segment(segment_id), subscription=subscription, **fields)
        with RawClient(self.cluster.service_url) as client:
            client.request(command, commands.Success)
            yield client
            client.send(commands.CloseConsumer(consumer_id=1, request_id=2))
            while not isinstance(client.receive()[0], commands.Success):
                pass  # A sealed segment announces its end first.

    def publish(self, segment_id: int, count: int) -> None:
        with RawClient(self.cluster.service_url) as client:
            open_producer(client, self.segment(segment_id))
            for number in range(count):
                send(client, single_entry(b"x", number), number)

    def consume(self, segment_id: int, count: int) -> list[int]:
        """Receive and acknowledge messages of `billing`. Return their sequence ids."""
        sequence_ids: list[int] = []
        with self.consumer("billing", segment_id) as client:
            client.send(commands.Flow(consumer_id=1, message_permits=count))
            while len(sequence_ids) < count:
                command, entry = client.receive()
                if isinstance(command, commands.Deliver):
                    sequence_ids.append(parse_entry(entry).metadata.sequence_id)
                    client.send(
                        commands.Ack(consumer_id=1, cumulative=False, message_ids=[command.message_id])
                    )
        return sequence_ids

    def leave_backlog(self) -> None:
        with self.consumer("billing"):
            self.publish(0, 5)

    def drain(self, segment_id: int) -> None:
        segment = self.segment(segment_id).removeprefix("segment://")
        REQUEST(self.admin, "POST", f"segments/{segment}/subscription/billing/skip-all")

    def backlogs(self) -> dict[str, dict[int, int]]:
        """Return each subscription's entries in the segments where it has a cursor."""
        return {
            name: {int(segment_id): cursor["msgBacklog"] for segment_id, cursor in stats["segments"].items()}
            for name, stats in self.call("GET", "/stats")["subscriptions"].items()
        }

    def segment_ids(self) -> set[int]:
        return set(map(int, self.call("GET")["segments"]))


class NativeTopic(PulsarTopic):
    """A topic whose broker is attached as `prod`, in the test's own database."""

    def __init__(self, rest: Rest, cluster: PulsarCluster, admin: PulsarAdmin, path: str) -> None:
        super().__init__(cluster, admin, path)
        self.rest = rest
        self.mirror = f"{ROOT}/pulsar.prod.{path}"

    def request(self, change: str) -> str:
        response = self.rest.call("POST", f"{self.mirror}/{change}", Prefer="respond-async")
        return str(response.json()["operationId"])

    def change(self, change: str) -> Any:
        operation_id = self.request(change)
        drive(operation_id)
        return self.rest.json(f"{self.mirror}/operations/{operation_id}")

    def set_mode(self, mode: str) -> None:
        assert self.rest.call("PUT", f"{self.mirror}/attachment", {"mode": mode}).status_code == 204
        poll()

    @property
    def attachment(self) -> Any:
        return self.rest.json(f"{self.mirror}/attachment")
