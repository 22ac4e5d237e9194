"""The socket that producers share."""

import pytest

from scalable.wire.frames import (
    CloseProducer,
    ErrorFrame,
    OpenProducer,
    ProducerClosed,
    ProducerOpened,
    Publish,
    Receipt,
    Snapshot,
    Welcome,
)
from tests.support.topology import make_topic
from tests.support.values import non_null
from tests.support.ws.locks import locked_log
from tests.support.ws.peers import Peer, batch, run_sync, socket
from tools.sandbox import ProcessFactory


async def expect_closed(peer: Peer) -> tuple[int, int, str]:
    frame = await peer.expect(ProducerClosed)
    return frame.producer_id, frame.close_code, non_null(frame.error)["code"]


@pytest.mark.nightly
async def test_error_closes_only_its_producer(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_PRODUCE_PERMITS="2", SCALABLE_MAX_SOCKETS_PER_ROLE="3")
    locked, free = [await run_sync(make_topic, name, segments=1) for name in ("locked", "free")]
    async with socket(node, "producers") as peer:
        await peer.expect(Welcome)
        await peer.send(OpenProducer(producer_id=1, topic=str(locked.name), primary=False))
        assert (await peer.expect(ProducerOpened)).permits == 2
        await peer.send(OpenProducer(producer_id=2, topic=str(free.name)))
        assert (await peer.expect(ProducerOpened)).incarnation == free.incarnation
        assert (await peer.expect(Snapshot)).session_id == "2"
        await peer.send(OpenProducer(producer_id=3, topic="not a topic"))
        assert await expect_closed(peer) == (3, 4400, "invalid_name")
        await peer.send(OpenProducer(producer_id=4, topic=str(free.name)))
        assert await expect_closed(peer) == (4, 4429, "too_many_requests")
        async with locked_log(locked):
            for number in range(4):
                await peer.send(Publish(number, 0, False, batch(["k"], first_sequence=number), producer_id=1))
            assert await expect_closed(peer) == (1, 4429, "permits_exceeded")
            await peer.send(Publish(0, 0, False, batch(["k"]), producer_id=2))
            assert await peer.wait_for(Receipt) == Receipt(0, 0, 0, producer_id=2)
        await peer.send(CloseProducer(producer_id=2))
        assert await peer.wait_for(ProducerClosed) == ProducerClosed(producer_id=2, close_code=1000)
        await peer.send(Publish(0, 0, False, batch(["k"])))
        assert (await peer.expect(ErrorFrame)).code == "frame_invalid"
        assert await peer.close_code() == 4400
