"""Where stats come from: a local topic's storage, or the last poll of an attached one."""

from collections.abc import Mapping
from typing import Protocol

from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.names import TopicName, is_attached
from scalable.domain.stats import Measurement
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.stats.attached import AttachedStats
from scalable.services.stats.local import LocalStats
from scalable.services.stats.local_measurements import DividedCounter
from scalable.services.stats.results import Activity, SubscriptionStats, TopicStats


class StatsBackend(Protocol):
    def measure(
        self, active_segments: Mapping[int, int], *, now_ms: int, counter: DividedCounter
    ) -> dict[int, Measurement]:
        """Measure many topics for the list pages and history charts.

        `active_segments` maps each topic's incarnation to its number of active segments. `counter` bounds
        the time for counting backlogs in segments that several consumers share.
        """

    def read_topic(self, name: TopicName) -> TopicStats:
        """Return the stats of a topic with all its segments and subscriptions. Raises TopicNotFound."""

    def read_subscription(self, topic: TopicRecord, record: SubscriptionRecord) -> SubscriptionStats: ...

    def read_activity(self, incarnation: int) -> Activity:
        """Return the number of producers, and any transaction that holds back the consumers."""

    def policy_in_force(self, incarnation: int, own: EffectivePolicy) -> EffectivePolicy:
        """Return the policy to compare the load with: Pulsar's while it scales the topic, or else `own`."""


_LOCAL = LocalStats()
_ATTACHED = AttachedStats()


def stats_backend_for(tenant: str) -> StatsBackend:
    return _ATTACHED if is_attached(tenant) else _LOCAL
