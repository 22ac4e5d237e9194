"""Load samples are split into messages that fit in a batch."""

import pytest

from scalable.domain.load import MAX_KEY_LENGTH, abbreviate_key
from scalable.node.sampling import MAX_HOT_KEYS, SamplePublisher, SegmentCounts
from scalable.wire.load import MAX_SAMPLES, KeyCounts, Sample
from scalable.wire.records.batch import decode_header

LONGEST_NAME = "\U0001f600" * 255
COUNT = 10**12


def sample(segment_id: int) -> Sample:
    """Build a sample of the maximum size."""
    counts = SegmentCounts()
    rest = "\x01" * (MAX_KEY_LENGTH - 1)  # Each character takes six bytes in JSON.
    counts.add_keys([abbreviate_key(f"{number}{rest}") for number in range(MAX_HOT_KEYS)])
    assert counts.keys is not None
    return Sample(
        topic=f"topic://{LONGEST_NAME}/{LONGEST_NAME}/{LONGEST_NAME}",
        incarnation=COUNT,
        segment_id=segment_id,
        interval_ms=COUNT,
        every_ms=COUNT,
        window_ms=COUNT,
        msg_in=COUNT,
        bytes_in=COUNT,
        msg_out=COUNT,
        bytes_out=COUNT,
        node_us=COUNT,
        parts=[COUNT] * 32,
        hot_keys=KeyCounts(seen=COUNT, error=COUNT, counts=counts.keys.counts),
    )


@pytest.mark.nightly
def test_largest_samples_fit_in_batch() -> None:
    feed = SamplePublisher(node_id="n")
    feed.add([sample(COUNT + number) for number in range(MAX_SAMPLES + 1)], at_ms=COUNT, every_ms=COUNT)
    assert [decode_header(batch).count for _, batch in feed._backlog] == [1, 1]
