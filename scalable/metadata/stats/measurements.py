"""Store measurements, and record how they differ from the previous ones."""

from collections.abc import Collection, Mapping
from operator import attrgetter

from django.db import connection, transaction

from scalable.domain.attached.names import is_attached
from scalable.domain.stats import Levels, Measurement, Progress, Rates
from scalable.domain.subscriptions.sizing import Consumption
from scalable.metadata.stats import history
from scalable.metadata.stats.lists import count_consumers
from scalable.models import Subscription, SubscriptionStats, Topic, TopicStats

_PROTECT = "SELECT id FROM {table} WHERE id = ANY(%s::bigint[]) FOR KEY SHARE SKIP LOCKED"


def count_segments(incarnations: Collection[int]) -> tuple[dict[int, int], dict[int, int]]:
    """Return the number of active segments of each local topic, and of each attached one."""
    rows = list(
        Topic.objects.filter(pk__in=incarnations).values_list("pk", "active_segments", "namespace__tenant")
    )
    local = {key: count for key, count, tenant in rows if not is_attached(tenant)}
    return local, {key: count for key, count, _ in rows if key not in local}


@transaction.atomic
def store(measurements: Mapping[int, Measurement], *, at_ms: int) -> None:
    """Store measurements by incarnation, unless a topic was deleted or has a newer measurement."""
    locked = TopicStats.objects.select_for_update().filter(pk__in=_protect(Topic, measurements))
    rows = [row for row in locked.order_by("pk") if (row.measured_at_ms or 0) < at_ms]
    deltas, progress = {}, {}
    for row in rows:
        measured = measurements[row.pk]
        previous, elapsed_ms = attrgetter(*Levels._fields)(row), at_ms - (row.measured_at_ms or 0)
        deltas[row.pk] = [new - old for new, old in zip(measured.levels, previous, strict=True)]
        progress.update({key: (each, elapsed_ms) for key, each in measured.subscriptions.items()})
        row.msg_rate_in, row.byte_rate_in, row.msg_rate_out, row.byte_rate_out = measured.rates
        row.backlog, row.storage_bytes, row.active_segments = measured.levels
        row.lag_ms, row.measured_at_ms = measured.lag_ms, at_ms
        if any(deltas[row.pk]):
            row.active_at_ms, row.due_at_ms = at_ms, min(row.due_at_ms, at_ms + 1)
    columns = [*Rates._fields, *Levels._fields, "lag_ms", "measured_at_ms", "active_at_ms", "due_at_ms"]
    TopicStats.objects.bulk_create(rows, update_conflicts=True, unique_fields=["pk"], update_fields=columns)
    history.add("topic", Levels._fields, deltas, at_ms=at_ms)
    _store_subscriptions(progress, count_consumers(list(progress), list(measurements)), at_ms)


def _store_subscriptions(
    progress: Mapping[int, tuple[Progress, int]], consumers: Mapping[int | None, int], at_ms: int
) -> None:
    keys = _protect(Subscription, progress)
    previous = SubscriptionStats.objects.in_bulk(keys)
    rows, deltas = [], {}
    for key in keys:
        new, elapsed_ms = progress[key]
        old = previous.get(key) or SubscriptionStats(acknowledged=new.acknowledged)
        ack_rate = round(new.acknowledged_since(old.acknowledged) * 1000 / elapsed_ms, 3)
        consumption = Consumption(
            consumers=consumers.get(key, 0), backlog=new.backlog, lag_ms=new.lag_ms, ack_rate=ack_rate
        )
        capacity = consumption.update_capacity(old.consumer_capacity)
        rows.append(
            SubscriptionStats(
                subscription_id=key, ack_rate=ack_rate, consumer_capacity=capacity, **new._asdict()
            )
        )
        deltas[key] = (new.backlog - old.backlog, new.lag_ms - old.lag_ms)
    SubscriptionStats.objects.bulk_create(
        rows,
        update_conflicts=True,
        unique_fields=["pk"],
        update_fields=[*Progress._fields, "ack_rate", "consumer_capacity"],
        batch_size=1_000,
    )
    history.add("subscription", history.PROGRESS_COLUMNS, deltas, at_ms=at_ms)


def _protect(model: type[Topic | Subscription], keys: Collection[int]) -> list[int]:
    """Block the deletion of rows until the commit, and return their ids. Skip rows being deleted."""
    with connection.cursor() as cursor:
        cursor.execute(_PROTECT.format(table=model._meta.db_table), [list(keys)])
        return [key for (key,) in cursor.fetchall()]
