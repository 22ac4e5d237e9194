"""How the refusal of a migration names the clients in the way."""

from scalable.domain.in_place_migration.snapshot import Client, name_some


def test_unnamed_producer_of_a_partitioned_topic_is_named_once() -> None:
    names = [*(f"standalone-106-{number}" for number in range(10)), "checkout"]
    clients = [Client(producer_name=name, address="/10.0.0.7:5100") for name in names]

    named = name_some(client.describe() for client in clients)

    assert named == "a producer at 10.0.0.7, producer checkout at 10.0.0.7"
