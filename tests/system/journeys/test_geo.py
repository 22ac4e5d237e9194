"""The demo and the soak test of geo-replication."""

from launch.geo.tally import StorageTally, Tally
from scalable.client import MessageId


def record(tally: Tally, *deliveries: tuple[int, str, int]) -> Tally:
    for offset, origin, number in deliveries:
        tally.record(MessageId(0, offset, 0), origin=origin, key="key", number=number)
    return tally


def test_redelivery_is_not_a_second_copy() -> None:
    deliveries = (0, "east", 0), (0, "east", 0), (1, "east", 0)
    assert record(Tally(), *deliveries).repeated == 2
    assert record(StorageTally(), *deliveries).repeated == 1


def test_order_and_loss_are_counted_per_origin() -> None:
    tally = record(Tally(), (0, "east", 2), (1, "west", 0), (2, "east", 0))
    assert tally.out_of_order == 1
    assert tally.count_missing({"east": 4, "west": 1}) == 2
