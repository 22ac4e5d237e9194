"""When a producer sends its next frame."""

import pytest

from scalable.client.producer.accumulator import RESPONSE_WAIT_SECONDS, Pacer


def test_frame_waits_briefly_for_the_previous_response() -> None:
    pacer = Pacer()
    assert pacer.hold_until(0, submitted_messages=1_000, segments=64) is None
    pacer.on_sent(0)
    assert pacer.hold_until(0, submitted_messages=1_001, segments=64) == RESPONSE_WAIT_SECONDS
    pacer.on_response(0)
    assert pacer.hold_until(0, submitted_messages=1_001, segments=64) is None


@pytest.mark.parametrize("ending", ["pause", "flush", "time"])
def test_burst_is_held_until_it_ends(ending: str) -> None:
    pacer = Pacer()
    pacer.on_sent(0)
    pacer.on_response(0)
    assert pacer.hold_until(0.01, submitted_messages=1_000, segments=1) is None
    assert pacer.hold_until(0.02, submitted_messages=2_000, segments=64) is not None
    if ending == "flush":
        pacer.on_flush()
    now, submitted = 1 if ending == "time" else 0.03, 2_001 if ending == "pause" else 3_000
    assert pacer.hold_until(now, submitted_messages=submitted, segments=64) is None
