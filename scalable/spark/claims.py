"""Refuse a second running query with the same subscription, which would release the first one's messages.

The server cannot tell a second query from a restarted one. But Spark runs each query's source in its own
process on the driver host, so there a query *claims* its subscription, by binding an abstract Unix socket
with a name derived from it. Linux frees that name when the process ends, however it ends.
"""

import errno
import hashlib
import socket
import sys
import time
from contextlib import ExitStack

from scalable.spark.options import SourceOptions

RELEASE_SECONDS = 5.0
"""How long the process of a query that has just stopped may take to end."""
RETRY_SECONDS = 0.1


def claim_subscription(options: SourceOptions, subscription: str) -> ExitStack:
    """Claim the subscription in each topic, until the result is closed. Raises ValueError."""
    with ExitStack() as claims:
        for topic in options.topics:
            identity = repr((options.url, str(topic), subscription))
            if not _claim(claims, hashlib.sha256(identity.encode()).hexdigest()):
                raise ValueError(
                    f"Another running query uses the subscription {subscription} of {topic}. "
                    "Give each query its own name in the option subscription or kafka.group.id. "
                    "The two sides of a self-join also need a load() and a name each."
                )
        return claims.pop_all()


def _claim(claims: ExitStack, name: str) -> bool:
    """Return False only if another query is known to have the name."""
    if sys.platform != "linux":
        return True

    deadline = time.monotonic() + RELEASE_SECONDS
    claim = claims.enter_context(socket.socket(socket.AF_UNIX))
    while time.monotonic() < deadline:
        try:
            claim.bind(f"\0scalable-topics-{name}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # A sandbox may forbid such sockets.
                return True
            time.sleep(RETRY_SECONDS)
        else:
            return True
    return False
