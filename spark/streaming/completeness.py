"""The completeness watermark: the time up to which every live node has published its samples."""

from collections import Counter
from typing import NamedTuple

import msgspec

from scalable.wire.load import POLLER_PREFIX

CLOCK_TOLERANCE_MS = 60_000
"""A message is rejected if its timestamp is further in the future than this."""
MISSED_HEARTBEATS = 3
MIN_HEARTBEAT_MS = 1_000
MAX_HEARTBEAT_MS = 60_000
RETENTION_MS = 3_600_000
"""How long a silent node or segment stays in the state."""
MAX_GAP = 1_000_000
"""The most messages that one gap counts for, so that a corrupt sequence number overflows no counter."""


class Header(NamedTuple):
    """The fields of a sample message other than its samples."""

    node: str
    sequence: int
    at_ms: int
    every_ms: int
    complete: bool

    @property
    def timeout_ms(self) -> int:
        """The silence after which the node counts as dead."""
        return MISSED_HEARTBEATS * min(max(self.every_ms, MIN_HEARTBEAT_MS), MAX_HEARTBEAT_MS)


class NodeState(msgspec.Struct):
    sequence: int
    complete_ms: int
    timeout_ms: int


class Completeness(msgspec.Struct):
    """Tracks how far each node's samples are complete.

    Attributes:
        watermark_ms: The watermark, or 0 before the first message. It never moves back.
        ahead: The nodes whose clock is too far ahead, and the time until which each counts as alive.
    """

    watermark_ms: int = 0
    nodes: dict[str, NodeState] = {}
    ahead: dict[str, int] = {}

    def accept(self, header: Header, faults: Counter[str], *, now_ms: int) -> bool:
        """Record a message and return whether its samples count. Pass a node's messages in sequence order."""
        if header.at_ms > now_ms + CLOCK_TOLERANCE_MS:
            if not header.node.startswith(POLLER_PREFIX):
                self.ahead[header.node] = now_ms + header.timeout_ms
            faults["future"] += 1
            return False

        self.ahead.pop(header.node, None)
        initial_state = NodeState(header.sequence - 1, header.at_ms - 1, header.timeout_ms)
        node = self.nodes.setdefault(header.node, initial_state)
        if header.sequence <= node.sequence:
            faults["duplicates"] += 1
            return False

        faults["missing"] += min(header.sequence - node.sequence - 1, MAX_GAP)
        node.sequence = header.sequence
        if header.complete:
            node.complete_ms = max(node.complete_ms, header.at_ms)
            node.timeout_ms = header.timeout_ms
        return True

    def advance(self, *, now_ms: int) -> None:
        """Move the watermark to the slowest live node, and evict nodes that have long been silent."""
        self.ahead = {name: until_ms for name, until_ms in self.ahead.items() if until_ms > now_ms}

        # A slow Pulsar cluster must not delay the rates of other topics.
        nodes = [node for name, node in self.nodes.items() if not name.startswith(POLLER_PREFIX)]
        # Without the samples of a node whose clock is ahead, its topics would look idle.
        if not nodes or (self.ahead and self.watermark_ms):
            return

        # The cap keeps a slightly fast clock from making the other nodes look dead.
        times = [(min(node.complete_ms, now_ms), node.timeout_ms) for node in nodes]
        newest_ms = max(at_ms for at_ms, _ in times)
        slowest_ms = min(at_ms for at_ms, timeout_ms in times if newest_ms - at_ms <= timeout_ms)
        self.watermark_ms = max(self.watermark_ms, slowest_ms)

        oldest_ms = self.watermark_ms - RETENTION_MS
        self.nodes = {name: node for name, node in self.nodes.items() if node.complete_ms >= oldest_ms}
