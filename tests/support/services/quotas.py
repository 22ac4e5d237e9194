"""Set quotas and send batches against them."""

from typing import Any

from scalable.domain.names import SAMPLES_TOPIC
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.node.cluster_metrics import storage_metrics
from scalable.services.messages import streams
from scalable.services.quotas import sweep_quotas
from scalable.wire.records.batch import Record, encode_batch
from tests.support.rest.client import NAMESPACE, Rest

QUOTA = f"{NAMESPACE}/limited/quota"
NAMESPACE_QUOTA = "/admin/v2/namespaces/public/default/quota"
KINDS: dict[str, dict[str, Any]] = {
    "stream": {},
    "divided": {"divided": True},
    "queue": {"kind": SubscriptionType.QUEUE},
    "checkpoint": {"kind": SubscriptionType.CHECKPOINT},
}


def batch(number: int) -> bytes:
    return encode_batch([Record(None, b"%1000d" % number, number, 0)], published_at_ms=0)


BATCH_BYTES = len(batch(0))


def send(topic: TopicRecord, *numbers: int, segment_id: int = 0) -> None:
    for number in numbers:
        streams.append(
            name=topic.name,
            incarnation=topic.incarnation,
            segment_id=segment_id,
            batches=[batch(number)],
            producer="p",
        )


def limit(path: str = QUOTA, **fields: object) -> None:
    assert Rest().call("POST", path, fields).status_code == 204


def sweep() -> None:
    sweep_quotas(seconds=60)


def metric(name: str) -> float:
    return next(
        sample.value
        for family in storage_metrics()
        for sample in family.samples
        if sample.name == name and str(SAMPLES_TOPIC) not in sample.labels.values()
    )
