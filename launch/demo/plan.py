"""Publish rates for the demo and an autoscale policy to match them."""

from dataclasses import dataclass, replace
from typing import Any

from launch.demo.streams import FLIGHTS, Stream
from scalable.cli.smoke.observer import PROMPT_POLICY

SMALL_RUN_EVENTS = 5_000
"""Smaller runs finish too quickly for the autoscaler, so they need not split or merge."""
MAX_RATE = 3_000.0
MAX_CONSUMERS = 8
CAUGHT_UP_SECONDS = 0.5
"""The backlog has cleared if it is no more than what the hot phase publishes in this time."""
MIN_SPLITS = 3
MIN_MERGES = 1
MIN_SPLIT_RATE = 2.0
MAX_WINDOW_SECONDS = 20
ROUND_SHARE = 0.4
"""The fraction of its remaining events that the hot phase publishes before each change."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Rates, in events per second, for the warm-up, hot and cold phases."""

    events: int
    hot_rate: float
    cold_rate: float
    cold_events: int
    stream: Stream = FLIGHTS
    window_seconds: int = 5

    @property
    def expects_scaling(self) -> bool:
        """Whether the run is long enough to require splits, merges and a backlog that clears."""
        return self.events >= SMALL_RUN_EVENTS

    @property
    def warm_up_rate(self) -> float:
        """The warm-up rate. It is low to save events for the hot phase."""
        return self.hot_rate / 100

    @property
    def handler_seconds(self) -> float:
        """How long a consumer works on one event."""
        return 1 / (self.hot_rate * self.stream.consumer_share) if self.expects_scaling else 0

    def slowed(self) -> Plan:
        """Return the plan for a machine on which the splits are late.

        The hot rate and the thresholds are halved, so the topic stays overloaded with fewer events. The rate
        window is doubled, so the autoscaler accepts older load reports.
        """
        hot_rate = max(self.hot_rate / 2, MIN_SPLIT_RATE / self.stream.segment_share)
        window_seconds = min(2 * self.window_seconds, MAX_WINDOW_SECONDS)
        return replace(self, hot_rate=hot_rate, window_seconds=window_seconds)

    @property
    def policy(self) -> dict[str, Any]:
        """The topic's autoscale policy, with short intervals and windows.

        The hot phase exceeds the split threshold. The cold phase stays well below the merge threshold,
        even with the minimum number of segments.
        """
        split_rate = max(MIN_SPLIT_RATE, round(self.hot_rate * self.stream.segment_share, 1))
        return make_policy(self.stream, split_rate=split_rate, window_seconds=self.window_seconds)


def make_policy(stream: Stream, *, split_rate: float, window_seconds: int) -> dict[str, Any]:
    merge_rate = round(split_rate / 2, 1)
    return {
        **PROMPT_POLICY,
        "minSegments": stream.min_segments,
        "maxSegments": MAX_CONSUMERS,
        "mergeCooldownSeconds": 3,
        "mergeWindowSeconds": 4,
        "splitMsgRateInThreshold": split_rate,
        "splitMsgRateOutThreshold": 5 * split_rate,
        "mergeMsgRateInThreshold": merge_rate,
        "mergeMsgRateOutThreshold": 5 * merge_rate,
        "rateWindowSeconds": window_seconds,
    }


def plan_for(events: int, stream: Stream = FLIGHTS) -> Plan:
    """Choose the rates for a number of events. The default run lasts a little over a minute."""
    if events < SMALL_RUN_EVENTS:
        hot_seconds, cold_seconds = max(1.0, events / 500), 2.0
    else:
        hot_seconds, cold_seconds = min(75.0, max(24.0, events / 1_000)), 14.0
    # For the flights, 1/15 of the hot rate puts the whole topic at 80% of the merge threshold.
    hot_rate = min(MAX_RATE, events / (hot_seconds + cold_seconds / 15))
    cold_rate = hot_rate / 15
    return Plan(events, hot_rate, cold_rate, min(events // 2, int(cold_rate * cold_seconds)), stream)
