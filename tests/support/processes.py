"""The real processes that tests start (see `tools/sandbox.py`)."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from tools.sandbox import LiveNode, ProcessFactory, Sandbox, token

__all__ = ["LiveNode", "ProcessFactory", "Sandbox", "token"]


@contextmanager
def paused(node: LiveNode) -> Iterator[None]:
    """Suspend the node for the duration of the block."""
    node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


QUICK_FAILOVER = {"SCALABLE_NODE_HEARTBEAT_SECONDS": "0.2", "SCALABLE_NODE_TIMEOUT_SECONDS": "2"}
