"""What a limit on a subscription's delivery rate would cost."""

from collections.abc import Iterator
from dataclasses import dataclass

from scalable.domain.quotas import Quota
from scalable.domain.sizing import estimate_clear_seconds
from scalable.domain.units import DURATION


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimitPlan:
    """A limit that has not begun, and the state of its subscription. None stands for an unknown figure."""

    messages_per_second: int
    backlog: int | None
    msg_rate_in: float | None
    quota: Quota
    holds_pruning: bool
    is_replicated: bool


def list_consequences(plan: RateLimitPlan) -> Iterator[str]:
    """Each continues "This change"."""
    rate = plan.messages_per_second
    falls_behind = plan.msg_rate_in is not None and plan.msg_rate_in >= rate

    ttl_seconds = plan.quota.message_ttl_seconds
    if ttl_seconds is not None and (falls_behind or (plan.backlog or 0) / rate >= ttl_seconds):
        yield "is so slow that the topic's message TTL deletes unread messages"

    if falls_behind:
        growth = f"lets the backlog grow, because about {plan.msg_rate_in:,.0f} messages arrive per second"
        yield growth + _describe_end_of_growth(plan)
    elif plan.backlog and plan.msg_rate_in is not None:
        seconds = estimate_clear_seconds(backlog=plan.backlog, ack_rate=rate, msg_rate_in=plan.msg_rate_in)
        if seconds:
            rounded_seconds = seconds if seconds < 120 else seconds // 60 * 60
            yield f"needs at least {DURATION.format(rounded_seconds)} for the backlog of {plan.backlog:,}"

    if plan.is_replicated:
        yield "applies only here, and not on the topic's peers"


def _describe_end_of_growth(plan: RateLimitPlan) -> str:
    if not plan.holds_pruning:
        return ". Retention can then delete unread messages"
    if not plan.quota.limits_topic_size:
        return ""
    outcome = "producers are rejected" if plan.quota.action == "reject" else "messages are dropped"
    return f". Once it fills the topic's quota, {outcome}"
