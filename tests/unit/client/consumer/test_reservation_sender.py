"""The sender of reservations in virtual time, against a node that handles one request at a time."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any
from uuid import uuid4

import pytest

from scalable.api.sessions.base import error_frame
from scalable.client.consumer import reservation_sender
from scalable.client.consumer.base import Membership
from scalable.client.consumer.reservation_sender import (
    CHECK_SECONDS,
    MAX_CHECKS_IN_FLIGHT,
    MAX_REQUESTS_IN_FLIGHT,
    ReservationSender,
    ReservedOffsets,
    Source,
)
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import ScalableError, TransactionCommitted, TransactionExpired, Unavailable
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.wire.frames import MAX_RANGES, Accepted, Frame, Hold
from tests.support.simulation.clock import VirtualLoop

ROUND_TRIP_SECONDS = 0.025


class Node:
    """Answers in order. It keeps the transaction ids of the reservations and checks that it gets."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._responses: asyncio.Queue[tuple[float, Frame]] = asyncio.Queue()
        self._free_at = 0.0
        self.request_seconds = 0.0
        self.errors: dict[str, ScalableError] = {}
        """By transaction id. Each is returned once."""
        self.reserved: list[str] = []
        self.checked: list[str] = []

    async def connect(self, *_: object, **__: object) -> Node:
        self._responses = asyncio.Queue()
        return self

    async def send(self, frame: Hold) -> None:
        (self.reserved if frame.cursors else self.checked).append(frame.transaction_id)
        error = self.errors.pop(frame.transaction_id, None)
        response = error_frame(error) if error else Accepted()

        self._free_at = max(self._free_at, self._loop.time() + ROUND_TRIP_SECONDS / 2) + self.request_seconds
        self._responses.put_nowait((self._free_at + ROUND_TRIP_SECONDS / 2, response))

    async def receive(self) -> Frame:
        arrives_at, response = await self._responses.get()
        await asyncio.sleep(arrives_at - self._loop.time())
        return response

    async def close(self) -> None:
        pass


class Scene:
    def __init__(self, loop: VirtualLoop) -> None:
        self.loop, self.node = loop, Node(loop)
        membership = Membership("c", TopicName.resolve("orders"), "s")
        address = ServiceAddress("http://127.0.0.1", "token")
        self.sender = ReservationSender(
            address, membership, on_change=lambda: None, on_failure=loop.errors.append
        )

    def run(self, test: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def start_and_test() -> None:
            self.sender.start()
            async with asyncio.timeout(600):
                await test()

        self.loop.run_until_complete(start_and_test())

    def reserve(self, transaction_id: str, *, ranges: int = 1) -> Future[None]:
        request = self.sender.next_request(TransactionWork(transaction_id))
        request.sources[Source(0, ALL_HASHES, 1)] = ReservedOffsets(set(range(0, 2 * ranges, 2)))
        return request.stored

    async def measure(self, transaction_ids: list[str]) -> float:
        """Return the seconds until a reservation of each transaction is confirmed."""
        started_at = self.loop.time()
        await asyncio.gather(*map(asyncio.wrap_future, map(self.reserve, transaction_ids)))
        return self.loop.time() - started_at


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    scene = Scene(VirtualLoop())
    monkeypatch.setattr(reservation_sender, "monotonic", scene.loop.time)
    monkeypatch.setattr(reservation_sender, "open_connection", scene.node.connect)
    yield scene
    scene.loop.shut_down()


def make_ids(count: int) -> list[str]:
    return [str(uuid4()) for _ in range(count)]


@pytest.mark.parametrize(("count", "round_trips"), [(1, 1), (64, 1), (MAX_REQUESTS_IN_FLIGHT + 1, 2)])
def test_reservations_share_round_trips_up_to_a_bound(scene: Scene, count: int, round_trips: int) -> None:
    async def test() -> None:
        ids = make_ids(count)
        assert round(await scene.measure(ids) / ROUND_TRIP_SECONDS) == round_trips
        assert scene.node.reserved == ids

    scene.run(test)


def test_checks_of_old_transactions_neither_delay_new_ones_nor_starve(scene: Scene) -> None:
    scene.node.request_seconds = 0.05
    old_ids, outcomes = make_ids(100), list[bool]()
    scene.node.errors[old_ids[-1]] = TransactionCommitted(transaction_id=old_ids[-1])

    async def test() -> None:
        for transaction_id in old_ids:
            scene.sender.watch(transaction_id, outcomes.append)

        while not outcomes:
            node_seconds = await scene.measure(make_ids(1)) - ROUND_TRIP_SECONDS
            assert round(node_seconds / scene.node.request_seconds) <= MAX_CHECKS_IN_FLIGHT + 1
            assert not scene.sender.is_busy
        assert outcomes == [True]

    scene.run(test)


def test_transaction_is_not_checked_while_its_reservation_is_unanswered(scene: Scene) -> None:
    scene.node.request_seconds = 3 * CHECK_SECONDS

    async def test() -> None:
        ids = make_ids(1)
        scene.sender.watch(ids[0], print)
        await scene.measure(ids)
        assert scene.node.checked == []

    scene.run(test)


def test_rejection_fails_only_its_own_transaction(scene: Scene) -> None:
    async def test() -> None:
        rejected_id, later_id = make_ids(2)
        scene.node.errors[rejected_id] = TransactionExpired(transaction_id=rejected_id)
        rejected = scene.reserve(rejected_id, ranges=2 * MAX_RANGES)

        await scene.measure([later_id])
        assert scene.node.reserved.count(rejected_id) > 1
        assert isinstance(rejected.exception(0), TransactionExpired)

    scene.run(test)


def test_unanswered_requests_are_repeated_in_order(scene: Scene) -> None:
    async def test() -> None:
        ids = make_ids(4)
        scene.node.errors[ids[1]] = Unavailable(reference="")
        await scene.measure(ids)
        assert scene.node.reserved == [*ids, *ids[1:]]

    scene.run(test)


def test_stop_fails_sent_and_waiting_reservations(scene: Scene) -> None:
    async def test() -> None:
        unconfirmed = list(map(scene.reserve, make_ids(MAX_REQUESTS_IN_FLIGHT + 1)))
        await asyncio.sleep(ROUND_TRIP_SECONDS / 2)

        error = ConnectionLost(1000, "the consumer was closed")
        scene.sender.stop(error)
        await scene.sender.wait_stopped()
        assert {stored.exception(0) for stored in unconfirmed} == {error}
        assert not scene.sender.is_busy

    scene.run(test)
