"""Send a queue consumer's frames in a form that the node accepts."""

from types import SimpleNamespace
from typing import Any

import pytest

from scalable.client.consumer.queue.connector import send_together
from scalable.wire.frames import Frame, NegativeAck, encode

FAILURE = NegativeAck(segment_id=0, ranges=[(0, 1)], delay_ms=5, error="é" * 500, may_run=False)


async def send(frames: list[Any], version: str) -> list[str]:
    sent = []

    async def record(frame: Frame) -> None:
        sent.append(encode(frame))

    connection: Any = SimpleNamespace(welcome=SimpleNamespace(version=version), send=record)
    await send_together(connection, frames)
    return sent


@pytest.mark.parametrize(("version", "has_fields"), [("0.9.0", False), ("0.10.0", True)])
async def test_error_goes_only_to_a_node_that_knows_it(version: str, has_fields: bool) -> None:
    (text,) = await send([FAILURE], version)
    assert ("error" in text, "may_run" in text) == (has_fields, has_fields)


async def test_many_long_errors_make_no_large_frame() -> None:
    assert max(len(text.encode()) for text in await send([FAILURE] * 1_000, "0.10.0")) < 32 * 1024
