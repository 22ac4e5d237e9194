"""Find the clients that a deletion would disconnect."""

from scalable.metadata import presence
from scalable.metadata.subscriptions import subscriptions

MAX_NAMED_CLIENTS = 3


def describe_clients(incarnation: int, *, subscription_id: int | None = None) -> str:
    """Name the clients of a topic or of one of its subscriptions. Return "" if there are none.

    A consumer in its session grace period counts, because it is expected to return. Watches do not count.
    """
    queues = presence.list_queue_consumers(incarnation, subscription_id=subscription_id)
    consumers = {consumer.name for group in queues.values() for consumer in group}
    consumers.update(
        name
        for joined_id, name in subscriptions.registrations(incarnation)
        if subscription_id in {None, joined_id}
    )
    clients = [f"consumer {name}" for name in sorted(consumers)]
    if subscription_id is None:
        clients += [f"producer {producer.name}" for producer in presence.list_producers(incarnation)]
    named, more = ", ".join(clients[:MAX_NAMED_CLIENTS]), len(clients) - MAX_NAMED_CLIENTS
    return f"{named} and {more} more" if more > 0 else named
