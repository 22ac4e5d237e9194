"""The number of consumers that the server suggests: what a subscription needs, within its limits."""

from collections import ChainMap
from collections.abc import Mapping
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from scalable.domain.quotas import UNLIMITED
from scalable.domain.sizing import Need

MAX_CONSUMERS = 10_000
"""The highest minimum or maximum."""
DEFAULT_MIN_CONSUMERS = 1

SuggestionReason = Literal[Need, "minimum", "window", "maximum", "indivisible", "standby"]
SENTENCES: Mapping[SuggestionReason, str] = {
    "idle": "No message is waiting.",
    "waiting": "Messages are waiting, and no consumer is running.",
    "settling": "The last measurement does not show what the consumers can handle, so their number stays.",
    "keeping_up": "The consumers keep up.",
    "spare_capacity": "Fewer consumers can handle the incoming messages.",
    "falling_behind": "The consumers are at their limit, and too few to clear the backlog in five minutes.",
    "catching_up": "The consumers are enough to clear the backlog in five minutes.",
    "few_keys": "Only some keys or messages lag, and more consumers cannot share those.",
    "not_acknowledging": "The consumers acknowledge nothing, so more are not known to help.",
    "no_gain": "More consumers did not raise the rate. They may all wait for one database.",
    "failing_keys": "Many keys are failing, so more consumers would not help.",
    "paused": "The subscription is paused, so the suggestion stays as it was.",
    "node_saturated": "A node that serves the topic is saturated, so more consumers would not help.",
    "rate_limit": "A rate limit holds the deliveries back, so more consumers would not help.",
    "minimum": "This is the subscription's minimum. The load needs fewer.",
    "window": "A scaling window is open, and asks for this many.",
    "maximum": "This is the subscription's maximum. Without it, more would be suggested.",
    "indivisible": "Further consumers of this subscription would get no messages.",
    "standby": "This is a standby. Its consumers run on a peer.",
}


class ConsumerLimits(Struct, frozen=True, omit_defaults=True):
    """A subscription's settings, and the highest minimum of its open scaling windows. The maximum wins."""

    minimum: int = DEFAULT_MIN_CONSUMERS
    maximum: int | None = None
    scheduled: int = 0

    @classmethod
    def resolve(cls, *levels: Mapping[str, int] | None, scheduled: int = 0) -> ConsumerLimits:
        """Combine the overrides field by field. Pass the most specific level, which wins, first."""
        overrides = ChainMap(*(dict(level) for level in levels if level))
        maximum = overrides.get("max_consumers", UNLIMITED)
        minimum = overrides.get("min_consumers", DEFAULT_MIN_CONSUMERS)
        return cls(minimum, None if maximum == UNLIMITED else maximum, scheduled)

    @property
    def fewest(self) -> int:
        return min(max(self.minimum, self.scheduled), self.maximum or MAX_CONSUMERS)


class Suggestion(Struct, frozen=True, omit_defaults=True):
    """`reason` is None if it is unknown. `need` is what the reason would be without any limits."""

    consumers: int
    reason: SuggestionReason | None = None
    need: Need | None = None
    limits: ConsumerLimits = ConsumerLimits()

    @property
    def text(self) -> str | None:
        return SENTENCES[self.reason] if self.reason else None

    def for_standby(self) -> Suggestion:
        return replace(self, consumers=0, reason="standby", need=None)

    def wake(self) -> Suggestion:
        """Return the suggestion once a message is due, without waiting for the next measurement."""
        is_asleep = self.reason == "idle" or (self.reason == "paused" and not self.consumers)
        return suggest(1, "waiting", self.limits) if is_asleep else self


def suggest(needed: int, need: Need, limits: ConsumerLimits, *, most_useful: int | None = None) -> Suggestion:
    """`most_useful` is the most consumers that can get messages at the same time."""
    reason: SuggestionReason = need
    if most_useful is not None and needed > most_useful:
        needed, reason = most_useful, "indivisible"

    # One consumer is the default for an idle subscription, so it needs no other reason.
    consumers = max(needed, limits.minimum, limits.scheduled)
    if limits.scheduled > max(needed, limits.minimum):
        reason = "window"
    elif limits.minimum > max(needed, DEFAULT_MIN_CONSUMERS):
        reason = "minimum"

    if limits.maximum is not None and consumers > limits.maximum:
        consumers, reason = limits.maximum, "maximum"
    return Suggestion(consumers, reason, need, limits)
