"""Suggest how many consumers a subscription needs. Rates are in messages per second."""

from dataclasses import dataclass
from math import ceil

from scalable.domain.stats import LAGGING_MS

CATCH_UP_SECONDS = 300
MAX_GROWTH_FACTOR = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Consumption:
    """One measurement of a subscription and its consumers."""

    consumers: int
    backlog: int
    lag_ms: int
    ack_rate: float

    @property
    def is_saturated(self) -> bool:
        """Whether the consumers work at their limit. A few stuck messages cause lag without a backlog."""
        return self.lag_ms >= LAGGING_MS and self.backlog > max(self.consumers, self.ack_rate)

    def update_capacity(self, previous: float) -> float:
        """Estimate the rate that one consumer can handle. Consumers that keep up show only a lower bound."""
        if not (self.consumers and self.ack_rate):
            return previous
        observed = self.ack_rate / self.consumers
        return observed if self.is_saturated else max(previous, observed)

    def suggest_consumers(self, *, msg_rate_in: float, capacity: float, limit: int | None) -> int:
        """Return the count that handles the incoming rate and clears the backlog in five minutes.

        `capacity` is 0 if unknown. `limit` is the number of consumers that can receive messages at once.
        """
        current = max(1, self.consumers)
        demand = msg_rate_in + self.backlog / CATCH_UP_SECONDS
        needed = ceil(demand / capacity) if capacity else current
        # More consumers do not help if none is making progress.
        highest = current * MAX_GROWTH_FACTOR if self.is_saturated and self.ack_rate else current
        lowest = current if self.is_saturated else 1
        return min(max(needed, lowest), highest, limit or highest)
