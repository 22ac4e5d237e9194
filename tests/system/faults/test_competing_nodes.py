"""What a node remembers about a log never overrides what another node has done to it."""

import asyncio

from tests.support.competing_nodes import compete
from tests.support.processes import ProcessFactory


async def test_two_nodes_append_to_a_segment_that_is_trimmed_and_split(processes: ProcessFactory) -> None:
    await compete([await asyncio.to_thread(processes.node) for _ in range(2)])
