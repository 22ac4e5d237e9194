"""Store the acknowledgements of a queue's consumers together, because they lock the same cursors."""

from collections.abc import Sequence

from scalable.domain.errors import ScalableError
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services.messages import queues
from scalable.storage.types import ClaimAck


async def store_acks(
    subscription: SubscriptionRecord, requests: Sequence[Sequence[ClaimAck]]
) -> list[dict[int, ScalableError]]:
    """Return the errors of each consumer's request, by index. See `queues.acknowledge_all`."""
    errors: list[dict[int, ScalableError]] = [{} for _ in requests]
    acks = [ack for request in requests for ack in request]
    origins = [(number, index) for number, request in enumerate(requests) for index in range(len(request))]
    rows = sum([end - first for ack in acks for first, end in ack.ranges])
    written = await node.cursors.try_write_queue(queues.try_acknowledge, (subscription, acks), rows=rows)
    if rest := [i for i in range(len(acks)) if not written or i not in written]:
        rejected = await node.call(
            queues.acknowledge_all, subscription=subscription, acks=[acks[i] for i in rest]
        )
        for i, error in rejected.items():
            number, index = origins[rest[i]]
            errors[number][index] = error
    return errors
