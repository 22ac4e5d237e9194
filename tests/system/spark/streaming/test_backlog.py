"""The filtered samples of a backlog give the same rates as all of them. These tests need no JVM."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from spark.streaming.backlog import BacklogFilter
from spark.streaming.shard import Shard
from tests.system.spark.streaming.oracle import IDLE, Message, encoded, make_message, shard_rows

pytestmark = pytest.mark.core

START_MS = 1_795_000_020_000
EVERY_MS = 10_000
STEPS = 3 * 360
NOW_MS = START_MS + STEPS * EVERY_MS
BEFORE_OUTAGE = 12
STEADY, LONG_WINDOW, WENT_IDLE, CREATED_IDLE, JUST_STARTED, JUST_CREATED = range(6)


def make_samples(step: int) -> Iterator[dict[str, Any]]:
    yield {"incarnation": STEADY, "msgIn": 1_000 + step}
    yield {"incarnation": LONG_WINDOW, "msgIn": step % 97, "windowMs": 1_800_000}
    if step <= 500:
        yield {"incarnation": WENT_IDLE, **(IDLE if step == 500 else {})}
    if step == 300:
        yield {"incarnation": CREATED_IDLE, **IDLE}
        yield {"incarnation": JUST_STARTED, **IDLE}
    if step >= STEPS - 5:
        yield {"incarnation": JUST_STARTED}
        yield {"incarnation": JUST_CREATED}


def make_outage() -> list[Message]:
    """Generate three hours. One node loses ten messages, and is as slow at the end as a live node can be."""
    timing = {"intervalMs": EVERY_MS, "everyMs": EVERY_MS, "windowMs": 60_000}
    messages = []
    for step in range(STEPS):
        samples = [timing | sample for sample in make_samples(step)]
        at_ms = START_MS + step * EVERY_MS
        messages.append(make_message(at_ms, step, *samples, node="a", everyMs=EVERY_MS))
        if not 100 <= step < 110 and step < STEPS - 3:
            messages.append(make_message(at_ms, step, *samples, node="slow", everyMs=EVERY_MS))
    return messages


def test_filtered_backlog_gives_the_same_loads_and_counts() -> None:
    messages = make_outage()
    before, backlog = messages[: 2 * BEFORE_OUTAGE], messages[2 * BEFORE_OUTAGE :]
    values = encoded(backlog)
    backlog_filter = BacklogFilter(values[-1], now_ms=NOW_MS)
    filtered = [json.loads(backlog_filter.apply(value) or b"") for value in values]

    updates = []
    for batch in (backlog, filtered):
        shard = Shard()
        shard.advance(shard_rows(before), now_ms=NOW_MS)
        updates.append(shard.advance(shard_rows(batch), now_ms=NOW_MS))

    assert updates[0] == updates[1]
    assert updates[1].message_faults["missing"] == 10
    rates = {load["incarnation"]: load["msgRateIn"] for load in updates[1].loads}
    assert (rates[WENT_IDLE], rates[CREATED_IDLE], JUST_CREATED in rates) == (0, 0, False)
    steady = [
        sample for message in filtered for sample in message["samples"] if sample["incarnation"] == STEADY
    ]
    assert len(steady) < 25


@pytest.mark.parametrize("last", [None, b"no json", b"{}", json.dumps({"atMs": NOW_MS + 10**6}).encode()])
def test_nothing_is_left_out_unless_the_last_message_moves_the_watermark(last: bytes | None) -> None:
    values = encoded(make_message(START_MS + step * EVERY_MS, step, {}) for step in range(3))
    backlog_filter = BacklogFilter(last, now_ms=NOW_MS)
    assert list(map(backlog_filter.apply, values)) == values


@pytest.mark.parametrize(
    "value", [None, b"", b"\xff", b"[]", b'{"atMs": "1"}', b'{"atMs": 1}', b'{"atMs": 1, "samples": [7]}']
)
def test_malformed_message_is_left_for_spark_to_count(value: bytes | None) -> None:
    last = json.dumps({"atMs": NOW_MS}).encode()
    assert BacklogFilter(last, now_ms=NOW_MS).apply(value) == value
