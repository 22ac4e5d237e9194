"""The reasons to migrate a classic topic, and the clients that are in the way."""

import pytest

from scalable.domain.attached.classic_names import V5_MARKER
from scalable.domain.attached.classic_topics import (
    ClientStats,
    PartitionStats,
    SubscriptionStats,
    assess,
    find_reasons,
)


@pytest.mark.parametrize(
    ("rates", "kinds"),
    [
        ([90, 5, 5, 0], ["hot_partition"]),
        ([60, 40], []),
        ([1_000], []),
        ([1, 0, 0, 0], []),
        ([10] * 3 + [0] * 13, ["idle_partitions"]),
        ([10] * 16, []),
    ],
)
def test_reasons_follow_the_rates_of_the_partitions(rates: list[float], kinds: list[str]) -> None:
    partitions = {index: PartitionStats(msg_rate_in=rate) for index, rate in enumerate(rates)}

    assert [reason.kind for reason in find_reasons(partitions)] == kinds


@pytest.mark.parametrize(
    ("kind", "consumers", "is_reason"), [("Failover", 3, True), ("Failover", 2, False), ("Shared", 3, False)]
)
def test_only_failover_consumers_beyond_the_partitions_idle(
    kind: str, consumers: int, is_reason: bool
) -> None:
    cursor = SubscriptionStats(type=kind, consumers=(ClientStats(),) * consumers)
    partition = PartitionStats(subscriptions={"etl": cursor})

    assert bool(find_reasons({0: partition, 1: partition})) is is_reason


def test_blocking_clients_count_once_and_start_with_those_that_cannot_follow() -> None:
    def connect(port: int) -> PartitionStats:
        address = f"/10.0.0.7:{port}"
        return PartitionStats(
            publishers=(
                ClientStats(address, "Pulsar-Java-v5.0.2", metadata={V5_MARKER: "true"}),
                ClientStats(address, "Pulsar-Java-v4.0.1", producer_name=f"generated-{port}"),
                ClientStats(address, "Pulsar-Go-0.16"),
            )
        )

    assessment = assess({0: connect(5000), 1: connect(5001)})

    assert [group.version for group in assessment.blockers] == ["Pulsar-Go-0.16", "Pulsar-Java-v4.0.1"]
    assert assessment.blocker_count == 2
