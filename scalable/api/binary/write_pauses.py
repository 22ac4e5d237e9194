"""Let producers wait for the end of a pause of writes. See docs/design/storage.md#paused-writes."""

import asyncio
from collections.abc import Callable

from scalable.domain.access import Subject
from scalable.domain.errors import Unavailable
from scalable.domain.write_pauses import WritePause
from scalable.metadata import write_pauses
from scalable.node.fairness import shared_context
from scalable.node.runtime import node
from scalable.utils.futures import wait_for_result

POLL_SECONDS = 1.0

_polls: dict[int, asyncio.Task[list[WritePause]]] = {}
"""The next read of each topic's pauses, by incarnation. All waiting producers of the topic share it."""


async def wait_until_resumed(incarnation: int, subject: Subject, *, is_abandoned: Callable[[], bool]) -> None:
    """Return when no pause applies to the subject. Raises Unavailable if the producer closes first."""
    while not is_abandoned():
        if incarnation not in _polls:
            _polls[incarnation] = asyncio.create_task(_poll(incarnation), context=shared_context())

        pauses = await wait_for_result(_polls[incarnation])
        if not any(pause.applies_to(subject.roles) for pause in pauses):
            return
    raise Unavailable(reference="producer closed while its writes were paused")


async def _poll(incarnation: int) -> list[WritePause]:
    try:
        await asyncio.sleep(POLL_SECONDS)
        return await node.call(write_pauses.list_current, incarnation)
    finally:
        del _polls[incarnation]
