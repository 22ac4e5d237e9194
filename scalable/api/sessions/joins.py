"""Let producers, consumers and watches join a few at a time.

A join takes several service calls. If thousands started together, each call would wait behind one of every
other join. None would finish before the end, and the connected clients would wait as long for every read.

A client therefore takes a *turn* for its whole join. Only a few turns exist, and tenants get them fairly.
"""

from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager

from django.conf import settings

from scalable.domain.errors import Unavailable
from scalable.node import fairness
from scalable.node.fairness import FairPool
from scalable.node.runtime import node

TURNS_PER_ROLE = 2 * settings.SCALABLE_EXECUTOR_THREADS


def _create_pool(name: str) -> FairPool:
    return FairPool(
        name,
        total=4 * TURNS_PER_ROLE,
        per_role=TURNS_PER_ROLE,
        waiting_per_role=settings.SCALABLE_MAX_SOCKETS_PER_ROLE,
    )


_joins = _create_pool("joins")
_follow_ups = _create_pool("follow-up joins")
"""For the data connections of consumers that have joined. They do not wait behind those that have not."""
_joining_groups: set[Hashable] = set()


@asynccontextmanager
async def take_turn(
    *, is_abandoned: Callable[[], bool] = lambda: False, is_follow_up: bool = False, group: Hashable = None
) -> AsyncIterator[None]:
    """Wait until the caller may join, and keep its turn for the duration of the block.

    The block must not wait for the client or for another turn. Raises TooManyRequests or Unavailable.

    Pass `is_abandoned` if the task is not cancelled when its client leaves. Pass `is_follow_up` for a further
    connection of a consumer that has joined. Joins that share all their service calls name a `group`. While
    one of them has a turn, the others need none.
    """
    if group in _joining_groups:
        yield
        return

    pool = _follow_ups if is_follow_up else _joins
    with pool.reservation() as turn:
        is_queued = not pool.has_room(turn.caller)
        await turn.acquire()

        if is_queued and is_abandoned():
            raise Unavailable(reference="closed while waiting to join")
        # Without its database, the node would make each client in the queue wait for another timeout.
        # `node.timeline` is 0 unless the node is running, and only then is its readiness checked.
        not_ready_reason = node.not_ready_reason if is_queued and node.timeline else None
        if not_ready_reason:
            raise Unavailable(reference=not_ready_reason)

        # The turns already limit the joins, so a full queue need not refuse this join's service calls.
        fairness.set_refusable(False)
        if group is not None:
            _joining_groups.add(group)
        try:
            yield
        finally:
            _joining_groups.discard(group)
