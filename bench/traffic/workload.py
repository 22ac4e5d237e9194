"""The description of one round of traffic."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

Client = Literal["blocking", "asyncio"]
CLIENTS: tuple[Client, ...] = ("blocking", "asyncio")


class Target(NamedTuple):
    url: str
    topic: str
    token: str


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The settings of the producers and consumers.

    Attributes:
        method: The producer method. With `submit_batch`, the consumers call `receive_batch`.
        rate_per_second: The messages that each producer offers. `None` sends as fast as possible.
        chunk_messages: How many messages a producer creates at once, and the size of a submitted batch.
        max_messages: Stops a producer before `duration_seconds` is over.
    """

    client: Client = "asyncio"
    method: Literal["send", "submit", "submit_batch"] = "submit"
    segments: int = 1
    producers: int = 1
    consumers: int = 1
    kind: Literal["STREAM", "QUEUE"] = "STREAM"
    size_bytes: int = 100
    rate_per_second: float | None = None
    chunk_messages: int = 1
    duration_seconds: float = 1.0
    max_messages: int = 2_000_000
