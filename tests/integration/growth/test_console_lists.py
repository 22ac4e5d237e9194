"""The console's lists across topics, and the diagnosis behind them, take no statement per row."""

from collections.abc import Callable
from datetime import date
from functools import partial

import pytest

from scalable.domain.moves import MoveReason
from scalable.domain.reports.capacity import ConsumerUsage, Usage
from scalable.metadata import moves
from scalable.models import Namespace, ReplicationSource, Topic
from scalable.services import dependents
from tests.support.capacity import list_days, store_capacity, store_recorded_day
from tests.support.growth import assert_flat, assert_not_grown, count_work, make_young_and_old
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import NAMESPACE, ROOT, Rest
from tools.usage_history import build_topic_usage

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

FEW_TOPICS, MANY_TOPICS = 2, 20
LISTS = {
    "/admin/v2/scalable-applications": "applications",
    "/admin/v2/scalable-capacity/consumers": "applications",
    "/admin/v2/scalable-capacity/period?period=2025-03": "groups",
    "/admin/v2/scalable-topics?activity=unused": "topics",
    "/admin/v2/scalable-failover": "topics",
    "/admin/v2/scalable-writers": "writers",
    "/admin/v2/scalable-grant-uses?scope=public&role=app": "uses",
    "/admin/v2/temporary-grants": "grants",
    "/admin/v2/scalable-cluster/moves": "moves",
    PROBLEMS: "problems",
    f"{PROBLEMS}/history": "problems",
    f"{PROBLEMS}/changes": "changes",
    f"{PROBLEMS}/silences": "silences",
}


def count_statements(action: Callable[[], object]) -> int:
    return min(count_work(action)["statements"] for _ in range(2))


def store_report(topics: list[str]) -> None:
    days = list_days(7)
    usages = []
    for topic in topics:
        consumers = ConsumerUsage(name=topic, consumer_hours=1, observed_hours=1, peak_consumers=1)
        usages.append(build_topic_usage(topic, None, days, lambda _: Usage(), subscriptions=(consumers,)))

        # A topic with a peer is never unused.
        unused = f"{topic}-unused"
        Rest().call("PUT", f"{ROOT}/{unused}")
        incarnation = Topic.objects.get(name=unused.rpartition("/")[2]).pk
        usages.append(build_topic_usage(unused, incarnation, days, lambda _: Usage(), idle_days=7))
    store_capacity(days, usages)


@pytest.mark.nightly
def test_lists_take_no_statement_per_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    rest, runs = Rest(), Runs(monkeypatch, seconds_ago=1_800)
    topics: list[str] = []
    counts: list[dict[str, int]] = []
    rest.call("POST", "/admin/v2/tenants/public/permissions/app", ["produce"])
    Namespace.objects.update(quota={"total_storage_bytes": 2**30, "backlog_bytes": 2**30})

    for round_number, size in enumerate((FEW_TOPICS, MANY_TOPICS)):
        for number in range(len(topics), size):
            topics.append(topic := f"public/default/t{number}")
            rest.call("PUT", f"{ROOT}/{topic}")
            rest.call("PUT", f"{ROOT}/{topic}/subscriptions/s{number}")
            rest.call("POST", f"{ROOT}/{topic}/retentionPolicy", {"retentionSeconds": 60})
            Rest("app").call("POST", f"{ROOT}/{topic}/messages", {"value": "v"})
            dependents.writes.store()
            rest.call("POST", f"{ROOT}/{topic}/permissions/visitor?ttlSeconds=3600", ["read"])
            row = Topic.objects.get(name=f"t{number}")
            ReplicationSource.objects.create(topic=row, lineage_id="east")
            moves.insert(row.pk, term=2, source_url="a", target_url="b", reason=MoveReason.SHED, detail="")
        silence = {"resources": topics, "kind": "lag", "seconds": 3_600, "note": "Known"}
        rest.call("POST", f"{PROBLEMS}/silences", silence)
        store_report(topics)
        store_recorded_day(date(2025, 3, 1), dict.fromkeys(topics, 1))

        # A change of the cause ends a period of each problem.
        runs.find(*map(finding, topics), at_seconds=600 * round_number)
        changed = [finding(topic, "catching_up") for topic in topics]
        diagnosis = count_work(partial(runs.find, *changed, at_seconds=600 * round_number + 300))

        assert all(len(rest.json(path)[key]) >= size for path, key in LISTS.items())
        by_list = {path: count_statements(partial(rest.json, path)) for path in LISTS}
        counts.append({**by_list, "diagnosis": diagnosis["statements"]})

    few, many = counts
    for name in few:
        assert_not_grown({"statements": few[name]}, {"statements": many[name]}, factor=1)


@pytest.mark.nightly
def test_explanation_takes_no_statement_per_segment() -> None:
    rest = Rest()
    assert_flat(
        make_young_and_old(),
        lambda old: rest.json(f"{NAMESPACE}/{old.name.name}/segments/0/explanation"),
        counts=["statements"],
    )
