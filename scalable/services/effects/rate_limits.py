"""Say what the new rate limits in a list of changes would cost."""

from collections.abc import Iterator, Sequence

from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import RATE_LIMIT
from scalable.domain.effects import Effect
from scalable.domain.rate_limits import RateLimitPlan, list_consequences
from scalable.metadata import quotas, subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.services.stats.local_measurements import measure_rates
from scalable.services.subscriptions.backlog import count_backlog


def list_slowdowns(changes: Sequence[Change]) -> Iterator[tuple[int, Effect]]:
    for cause, change in enumerate(changes):
        if change.setting is not RATE_LIMIT or change.new is None or change.subscription is None:
            continue
        record = subscriptions.find_by_name(change.topic, change.subscription)
        if record is None:  # The list creates it.
            continue

        rates = measure_rates([record.incarnation], now_ms=milliseconds(database_now()))
        plan = RateLimitPlan(
            messages_per_second=change.new,
            backlog=count_backlog(record),
            msg_rate_in=rates[record.incarnation].msg_rate_in,
            quota=quotas.read(record.incarnation).quota,
            holds_pruning=record.holds_pruning,
            is_replicated=record.replicated,
        )
        for consequence in list_consequences(plan):
            yield cause, Effect("notice", change.topic, change.subscription, detail=consequence)
