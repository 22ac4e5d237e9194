"""The deduplication state of producers."""

from typing import Literal

NO_ROLE = ""
"""The role of state that the server wrote itself, or that is older than the separation by role."""

DeduplicationExpiry = Literal["close", "idle", "never"]
"""When the server deletes a producer's sequence ids.

* `close`: when the producer closes, or some hours after its last message if it crashes.
* `idle`: some days after its last message.
* `never`: only on request. A later producer with the same name cannot shorten this.
"""
