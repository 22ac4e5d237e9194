"""Read the multi-topic subscriptions that share a name within a namespace."""

from collections import defaultdict
from dataclasses import dataclass, field

from django.db import connection

# A segment in handover counts for its next owner. Otherwise it would be moved twice.
_COUNTS = """
SELECT topic.namespace_id, subscription.name, subscription.id, subscription.assignment_generation,
       member.name, count(unit.segment_id)
  FROM scalable_subscription AS subscription
  JOIN scalable_topic AS topic ON topic.id = subscription.topic_id
  JOIN scalable_consumerregistration AS member ON member.subscription_id = subscription.id
  LEFT JOIN scalable_assignment AS unit
    ON unit.subscription_id = subscription.id AND coalesce(unit.next_owner, unit.owner) = member.name
 WHERE subscription.multi_topic
 GROUP BY topic.namespace_id, subscription.id, member.name
"""


@dataclass(frozen=True, slots=True)
class SubscriptionGroup:
    """The assignment generation and each member's number of segments, both by subscription id."""

    generations: dict[int, int] = field(default_factory=dict)
    counts: dict[int, dict[str, int]] = field(default_factory=dict)


def list_groups() -> list[SubscriptionGroup]:
    """Return a consistent snapshot of the groups that have consumers."""
    groups: dict[tuple[int, str], SubscriptionGroup] = defaultdict(SubscriptionGroup)
    with connection.cursor() as cursor:
        cursor.execute(_COUNTS)
        for namespace_id, name, subscription_id, generation, consumer, count in cursor.fetchall():
            group = groups[namespace_id, name]
            group.generations[subscription_id] = generation
            group.counts.setdefault(subscription_id, {})[consumer] = count
    return list(groups.values())
