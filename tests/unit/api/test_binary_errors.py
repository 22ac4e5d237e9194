"""The error codes after which Pulsar's clients try again."""

import pytest

from scalable.api.binary.errors import ServerError, error_reply
from scalable.domain import errors
from scalable.pulsar.protocol import commands

CLASSIC = "persistent://public/default/orders"
SEGMENT = "segment://public/default/orders/0000-ffff-0"
RESET = errors.CursorReset(segment_id=0, subscription="s", incarnation=1, current=2)


@pytest.mark.parametrize(
    ("topic", "error", "code"),
    [
        (CLASSIC, RESET, ServerError.SERVICE_NOT_READY),
        (CLASSIC, errors.SessionSuperseded(consumer="a"), ServerError.SERVICE_NOT_READY),
        (CLASSIC, errors.ReadOnly(), ServerError.SERVICE_NOT_READY),
        (CLASSIC, errors.SegmentNotFound(segment_id=0), ServerError.SERVICE_NOT_READY),
        (SEGMENT, errors.SegmentNotFound(segment_id=0), ServerError.TOPIC_NOT_FOUND),
        (CLASSIC, errors.ConsumerBusy(subscription="s"), ServerError.CONSUMER_BUSY),
        (CLASSIC, errors.FeatureUnsupported(feature="this", remedy=""), ServerError.NOT_ALLOWED),
    ],
)
def test_only_a_lasting_refusal_closes_a_consumer(topic, error, code):
    subscribe = commands.Subscribe(topic=topic, subscription="s", sub_type=0, consumer_id=1, request_id=1)
    assert error_reply(subscribe, error).error == code
