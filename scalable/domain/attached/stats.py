"""The parts of Pulsar's topic stats that a poll keeps, and the rule for trusting their rates."""

from typing import Annotated

import msgspec

from scalable.domain.stats import Rates, Traffic
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics.layout import Layout

ZERO_TRUSTED_AFTER_MS = 90_000
"""A broker refreshes rates every 60 seconds, and reports zero for a new or moved segment until then."""

Rate = Annotated[float, msgspec.Meta(ge=0, le=1e13)]


class _Struct(msgspec.Struct, frozen=True, rename="camel"):
    pass


class RemoteRates(_Struct, frozen=True):
    msg_rate_in: Rate = 0
    byte_rate_in: Rate = 0
    msg_rate_out: Rate = 0
    byte_rate_out: Rate = 0

    @property
    def rates(self) -> Rates:
        return Rates(self.msg_rate_in, self.byte_rate_in, self.msg_rate_out, self.byte_rate_out)

    def traffic(self, duration_ms: int) -> Traffic:
        return Traffic(*(round(rate * duration_ms / 1000) for rate in self.rates))


class RemoteBacklog(_Struct, frozen=True):
    """`msg_backlog` counts entries, each of which can be a batch of messages."""

    msg_backlog: int = 0
    backlog_size: int = 0
    unacked_messages: int = 0


class RemoteConsumer(_Struct, frozen=True):
    consumer_name: str = ""
    segment_ids: tuple[int, ...] = ()


class RemoteSubscription(RemoteBacklog, frozen=True):
    type: SubscriptionType = SubscriptionType.QUEUE
    segments: dict[int, RemoteBacklog] = {}
    consumers: tuple[RemoteConsumer, ...] = ()


class RemoteProducer(_Struct, frozen=True):
    producer_name: str = ""


class RemoteSegment(_Struct, frozen=True):
    """`owner_broker` is None if Pulsar could not collect the segment's stats."""

    load: RemoteRates | None = None
    owner_broker: str | None = None


class RemoteLayout(_Struct, frozen=True):
    segments: dict[int, RemoteSegment] = {}


class RemoteStats(RemoteRates, frozen=True):
    layout: RemoteLayout = RemoteLayout()
    storage_size: int = 0
    producers: tuple[RemoteProducer, ...] = ()
    subscriptions: dict[str, RemoteSubscription] = {}


class Observation(_Struct, frozen=True):
    """The result of one poll. `loads` has the active segments whose rates are known."""

    at_ms: int = 0
    stats: RemoteStats = RemoteStats()
    loads: dict[int, RemoteRates] = {}
    zero_since_ms: dict[int, int] = {}


def observe(stats: RemoteStats, layout: Layout, *, previous: Observation, at_ms: int) -> Observation:
    """Select the rates that can be trusted. Pass an empty `previous` after an interruption."""
    loads, zero_since_ms = {}, {}
    for segment in layout.active:
        key = segment.segment_id
        reported = stats.layout.segments.get(key, RemoteSegment())
        if reported.load is None or reported.owner_broker is None:
            continue
        if not any(reported.load.rates):
            zero_since_ms[key] = previous.zero_since_ms.get(key, at_ms)
            if at_ms - zero_since_ms[key] < ZERO_TRUSTED_AFTER_MS:
                continue
        loads[key] = reported.load
    return Observation(at_ms, stats, loads, zero_since_ms)
