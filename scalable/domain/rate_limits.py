"""What a limit on a subscription's delivery rate would cost."""

from collections.abc import Iterator
from dataclasses import dataclass

from scalable.domain.quotas import Quota
from scalable.domain.sizing import estimate_clear_seconds
from scalable.domain.subscriptions.pauses import PauseWarning

MAX_MESSAGES_PER_SECOND = 10_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimitPlan:
    """A limit that has not begun, and the state of its subscription. None stands for an unknown figure."""

    messages_per_second: int
    backlog: int | None
    msg_rate_in: float | None
    quota: Quota
    holds_pruning: bool
    is_replicated: bool

    @property
    def falls_behind(self) -> bool:
        return self.msg_rate_in is not None and self.msg_rate_in >= self.messages_per_second

    @property
    def clears_in_seconds(self) -> int | None:
        if self.backlog is None or self.msg_rate_in is None:
            return None
        return estimate_clear_seconds(
            backlog=self.backlog, ack_rate=self.messages_per_second, msg_rate_in=self.msg_rate_in
        )


def find_warnings(plan: RateLimitPlan) -> Iterator[PauseWarning]:
    ttl_seconds = plan.quota.message_ttl_seconds
    longest_wait_seconds = (plan.backlog or 0) / plan.messages_per_second
    if ttl_seconds is not None and (plan.falls_behind or longest_wait_seconds >= ttl_seconds):
        yield PauseWarning(
            "messages_expire", "At this rate, the topic's message TTL deletes unread messages."
        )

    if plan.falls_behind:
        cause = f"About {plan.msg_rate_in:,.0f} messages arrive per second, so the backlog keeps growing."
        yield PauseWarning("falls_behind", cause)
        if not plan.holds_pruning:
            yield PauseWarning("not_retained", "Retention can then delete unread messages.")
        elif plan.quota.limits_topic_size and plan.quota.action == "reject":
            yield PauseWarning(
                "producers_rejected", "Once it fills the topic's quota, producers are rejected."
            )
        elif plan.quota.limits_topic_size:
            yield PauseWarning("messages_dropped", "Once it fills the topic's quota, messages are dropped.")

    if plan.is_replicated:
        yield PauseWarning("local", "The limit applies only here, and not on the topic's peers.")
