"""Generate five weeks of usage history with known answers, for tests, benchmarks and screenshots.

A day's `age` is its distance from the last day. The history contains:

* Nodes that are busy on weekdays, and whose peak grows by 0.01 cores a day. They had one spike.
* A disk that is full in 10 days, a topic's quota that is reached in 30, and a steady write-ahead log.
* A day that was never exported, and one of which only half was observed.
* An unused topic, an unread one, one that is read only on a peer, and one that was deleted and created again.
* An application that scales, one of a fixed size, and a subscription without consumers.
* On the oldest day of a report, a large topic of an earlier tenant with the same name.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, date, timedelta
from math import cos, pi
from typing import Any

from msgspec import structs

from scalable.domain.reports.capacity import WEEK_DAYS, DayUsage, Resource, TopicUsage, Usage
from scalable.domain.reports.usage_history import (
    DAY_MS,
    USAGE_STEP_MS,
    ClusterStep,
    ExistingTopic,
    SubscriptionUsage,
    TopicDayUsage,
    day_start_ms,
    sustainable_cores,
)
from scalable.locations import USAGE
from spark import usage

DAYS = 35
MISSING_AGE = 10
HALF_OBSERVED_AGE = 4
SPIKE_AGE = 2
DELETED_AGE = 3
RECREATED_AGE = 1
PREDECESSOR_AGE = 27
GB = 10**9
MESSAGE_BYTES = 500
WEEKEND_SHARE = 0.3
NODES = ("http://node-1:8080", "http://node-2:8080", "http://node-3:8080")
TOPICS = (
    "acme/shop/orders",
    "acme/shop/clicks",
    "acme/billing/invoices",
    "acme/billing/audit",
    "globex/iot/telemetry",
    "globex/iot/legacy",
    "globex/iot/trial",
)
CREATED_AT_MS = 1_700_000_000_000
"""When all tenants, namespaces and topics were created."""
_DELETED_INCARNATION = 10**9


def write_month(
    storage: str, *, last_day: date, incarnations: Mapping[str, int] | None = None, extra_topics: int = 0
) -> None:
    """Write the history to Spark's storage, as the workers' exports would have.

    Args:
        storage: The value of `SCALABLE_SPARK_STORAGE`.
        last_day: The day to run the `daily_report` job for.
        incarnations: Those of the TOPICS, if they exist on a server. By default they are numbered from 1.
        extra_topics: The number of steady topics to add, in the tenant `load`.
    """
    location = f"{storage}/{USAGE}"
    numbers = incarnations or {path: number for number, path in enumerate(TOPICS, start=1)}
    topics = {}
    for path in TOPICS:
        tenant, namespace, name = path.split("/")
        topics[name] = ExistingTopic(
            numbers[path], tenant, namespace, name, is_replicated=name == "telemetry"
        )

    extras = [
        ExistingTopic(_DELETED_INCARNATION + 1 + number, "load", f"team-{number % 20}", f"topic-{number}")
        for number in range(extra_topics)
    ]
    usage.write_present(
        location, topics=[*topics.values(), *extras], resources=_list_limits(topics["orders"])
    )

    for age in range(DAYS):
        if age == MISSING_AGE:
            continue

        day = last_day - timedelta(days=age)
        observed_ms = DAY_MS // 2 if age == HALF_OBSERVED_AGE else DAY_MS
        steady = [_use(topic, 1_000_000, readers=1, segments=1, sizes=[GB] * 24) for topic in extras]
        usage.write_day(
            location,
            day,
            coverage=usage.Coverage(observed_ms=observed_ms, is_over=True),
            topic_pages=[list(_use_topics(topics, day, age)), steady],
            steps=[_use_cluster(day, age, offset_ms) for offset_ms in range(0, observed_ms, USAGE_STEP_MS)],
        )


def _list_limits(orders: ExistingTopic) -> list[Resource]:
    return [
        Resource(kind="node_cpu", limit=sustainable_cores([1.0] * len(NODES)), nodes=len(NODES)),
        Resource(kind="disk", limit=500 * GB),
        Resource(kind="wal", limit=40_000_000),
        Resource(kind="commits"),
        Resource(kind="tenant_storage", tenant="acme", limit=2_000 * GB, created_at_ms=CREATED_AT_MS),
        Resource(
            kind="total_storage",
            tenant="acme",
            namespace="billing",
            limit=100 * GB,
            created_at_ms=CREATED_AT_MS,
        ),
        Resource(
            kind="total_storage",
            tenant="globex",
            namespace="iot",
            limit=200 * GB,
            created_at_ms=CREATED_AT_MS,
        ),
        Resource(
            kind="storage",
            tenant=orders.tenant,
            namespace=orders.namespace,
            name=orders.name,
            incarnation=orders.incarnation,
            limit=350 * GB,
        ),
    ]


def _weekday_share(day: date) -> float:
    return WEEKEND_SHARE if day.isoweekday() > 5 else 1


def _use_cluster(day: date, age: int, offset_ms: int) -> ClusterStep:
    # The load is highest at noon.
    share = _weekday_share(day) * (0.6 - 0.4 * cos(2 * pi * offset_ms / DAY_MS))
    is_spike = age == SPIKE_AGE and offset_ms == DAY_MS // 4
    cores = 2.7 if is_spike else (1.2 - 0.01 * age) * share
    return ClusterStep(
        start_ms=day_start_ms(day, UTC) + offset_ms,
        node_cpu=cores,
        disk=(440 - 6 * age) * GB,
        wal=12_000_000 * share,
        commits=(2_400 - 20 * age) * share,
        busiest_node=NODES[1 if is_spike else 0],
        busiest_node_ratio=0.98 if is_spike else cores / 2,
    )


def _use_topics(topics: Mapping[str, ExistingTopic], day: date, age: int) -> Iterator[TopicDayUsage]:
    share = _weekday_share(day)

    orders = round((40_000_000 - 500_000 * age) * share)
    orders_usage = _use(topics["orders"], orders, readers=2, segments=4, sizes=[(200 - 5 * age) * GB] * 24)
    billing = SubscriptionUsage("billing", 120 * share, 24, peak_consumers=20 if age == SPIKE_AGE else 9)
    subscriptions = [billing, SubscriptionUsage("search", 72, 24, 3), SubscriptionUsage("retired", 0, 24, 0)]
    yield orders_usage._replace(subscriptions=subscriptions)

    clicks = 90_000_000 if age == SPIKE_AGE else round(25_000_000 * share)
    clicks_usage = _use(topics["clicks"], clicks, readers=1, segments=3, sizes=[40 * GB] * 24)
    yield clicks_usage._replace(is_incomplete=age == HALF_OBSERVED_AGE)

    # These two peak at different hours, so their namespace never holds the sum of their peaks.
    by_day, by_night = [10 * GB] * 12 + [30 * GB] * 12, [25 * GB] * 12 + [15 * GB] * 12
    yield _use(topics["invoices"], round(2_000_000 * share), readers=1, segments=1, sizes=by_day)
    yield _use(topics["audit"], 1_000_000, readers=0, segments=1, sizes=by_night)

    yield _use(topics["telemetry"], 15_000_000, readers=0, segments=2, sizes=[(70 - age) * GB] * 24)
    yield _use(topics["legacy"], 0, readers=0, segments=16, sizes=[30 * GB] * 24)

    if age == PREDECESSOR_AGE:
        earlier = topics["invoices"]._replace(incarnation=_DELETED_INCARNATION - 1)
        yield _use(earlier, 0, readers=0, segments=1, sizes=[500 * GB] * 24)._replace(created_at_ms=0)
    if age >= DELETED_AGE:
        deleted = topics["trial"]._replace(incarnation=_DELETED_INCARNATION)
        sizes = [GB] * 23 + [0 if age == DELETED_AGE else GB]
        deleted_usage = _use(deleted, 3_000_000, readers=1, segments=2, sizes=sizes)
        yield deleted_usage._replace(subscriptions=[SubscriptionUsage("alerts", 30, 24, 2)])
    if age <= RECREATED_AGE:
        recreated = _use(topics["trial"], 0, readers=0, segments=1, sizes=[0] * 24)
        yield recreated._replace(is_watched=age != RECREATED_AGE)


def _use(
    topic: ExistingTopic, messages: int, *, readers: int, segments: int, sizes: list[int]
) -> TopicDayUsage:
    return TopicDayUsage(
        incarnation=topic.incarnation,
        tenant=topic.tenant,
        namespace=topic.namespace,
        name=topic.name,
        created_at_ms=CREATED_AT_MS,
        is_watched=True,
        messages_in=messages,
        bytes_in=messages * MESSAGE_BYTES,
        messages_out=readers * messages,
        bytes_out=readers * messages * MESSAGE_BYTES,
        segment_hours=24 * segments,
        hourly_storage_bytes=sizes,
    )


def build_topic_usage(
    path: str, incarnation: int | None, days: Sequence[date], daily: Callable[[int], Usage], **fields: Any
) -> TopicUsage:
    """Add up `daily(index of the day)` without Spark.

    A path without a topic stands for a namespace's deleted topics.
    """
    tenant, namespace, *name = path.split("/")
    history = tuple(DayUsage(day=day, **structs.asdict(daily(index))) for index, day in enumerate(days))
    has_two_weeks = len(days) >= 2 * WEEK_DAYS

    return TopicUsage(
        tenant=tenant,
        namespace=namespace,
        name=name[0] if name else None,
        incarnation=incarnation,
        created_at_ms=fields.pop("created_at_ms", day_start_ms(days[0], UTC)),
        week=_add_up(history[-WEEK_DAYS:]),
        compared_week=_add_up(history[-WEEK_DAYS:]) if has_two_weeks else Usage(),
        previous_week=_add_up(history[-2 * WEEK_DAYS : -WEEK_DAYS]) if has_two_weeks else Usage(),
        days=history,
        **fields,
    )


def _add_up(days: Sequence[Usage]) -> Usage:
    sums: dict[str, Any] = {name: sum(getattr(day, name) for day in days) for name in Usage.__struct_fields__}
    return structs.replace(Usage(**sums), storage_bytes=days[-1].storage_bytes)
