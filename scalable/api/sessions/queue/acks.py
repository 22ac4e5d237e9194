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
    """Store the acknowledgements of several consumers, each of which has one item of `requests`.

    Return a dict for each request, which maps the index of each rejected acknowledgement to its error.
    """
    acks: list[ClaimAck] = []
    origins: list[tuple[int, int]] = []  # The index of each ack's request, and its index within that request
    rows = 0
    for request_index, request in enumerate(requests):
        for ack_index, ack in enumerate(request):
            acks.append(ack)
            origins.append((request_index, ack_index))
            rows += sum([end - first for first, end in ack.ranges])

    # First try the write that all queues share. It leaves out some acknowledgements, for example if their
    # cursor is locked, or all if it returns None. Those get a call of their own below.
    written_indexes = await node.cursors.try_write_queue(
        queues.try_acknowledge, (subscription, acks), rows=rows
    )
    unwritten_indexes = [index for index in range(len(acks)) if index not in (written_indexes or ())]

    errors: list[dict[int, ScalableError]] = [{} for _ in requests]
    if unwritten_indexes:
        unwritten_acks = [acks[index] for index in unwritten_indexes]
        rejections = await node.call(queues.acknowledge_all, subscription=subscription, acks=unwritten_acks)
        # `rejections` is keyed by the index in `unwritten_acks`. Trace each back to its request.
        for unwritten_index, error in rejections.items():
            request_index, ack_index = origins[unwritten_indexes[unwritten_index]]
            errors[request_index][ack_index] = error
    return errors
