"""Policy simulation, and the searches for decisions and operations."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock

import pytest
from django.db import transaction

from scalable.db import prepared
from scalable.metadata.clock import to_datetime
from scalable.models import LoadRollup, Topic
from scalable.services.autoscale import simulation
from scalable.services.operations import local
from tests.support.locks import wait_for_lock_waiters
from tests.support.rest.client import NAMESPACE, Rest, complete_operation, snapshot_rows
from tests.support.scaling import evaluate_at_rate, evaluate_topic, record_history
from tests.support.storage import in_threads

SIMULATE = f"{NAMESPACE}/orders/autoScalePolicy/simulate"


@pytest.fixture(autouse=True)
def topics(rest: Rest) -> None:
    for name in ("orders", "orders2"):
        rest.call("PUT", f"{NAMESPACE}/{name}")
        rest.call("POST", f"{NAMESPACE}/{name}/autoScalePolicy", {"maxSegments": 1})


def search(caller: Rest, resource: str, query: str = "") -> list[str]:
    page = caller.json(f"/admin/v2/scalable-{resource}?{query}")
    return [row["topic"].rpartition("/")[2] for row in page[resource]]


@pytest.mark.parametrize(("busy_parts", "splits"), [(32, 1), (8, 3)])
def test_simulation_follows_recorded_load_and_keys(rest: Rest, busy_parts: int, splits: int) -> None:
    record_history("orders", [16_000] * 4, busy_parts=busy_parts)
    complete_operation(rest, f"{NAMESPACE}/orders/split/0")  # The replay starts from the earlier count.
    rows = snapshot_rows()
    result = rest.call("POST", SIMULATE, {"profile": "pip-483", "maxSegments": 8}).json()
    current, proposed = result["current"], result["proposed"]
    assert (result["stepMs"], result["msgRateIn"]) == (10_000, [16_000] * 24)
    assert (current["segments"], current["overloadedMs"]) == ([1] * 24, 240_000)
    assert (proposed["splits"], proposed["busiestMsgRateIn"][-1]) == (splits, 8_000)
    assert snapshot_rows() == rows


def test_simulation_shows_what_actually_happened(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    record_history("orders", [16_000] * 4, peak_factor=2)
    before = rest.call("POST", SIMULATE, {}).json()
    assert before["actual"] == before["current"]
    rest.call("POST", f"{NAMESPACE}/orders/autoScalePolicy", {"enabled": False})
    for after_ms, operation in ((65_000, "split/0"), (125_000, "merge/1/2"), (300_000, "split/3")):
        fetch_now = partial(to_datetime, before["fromMs"] + after_ms)
        monkeypatch.setattr(local, "NOW", Mock(defer=Mock(return_value=fetch_now)))
        complete_operation(rest, f"{NAMESPACE}/orders/{operation}")
    result = rest.call("POST", SIMULATE, {}).json()
    actual = result["actual"]
    assert (actual["segments"], actual["splits"], actual["merges"]) == ([1] * 6 + [2] * 6 + [1] * 12, 1, 1)
    assert result["current"]["segments"] == [1] * 24


def test_simulation_applies_byte_thresholds(rest: Rest) -> None:
    record_history("orders", [150] * 3)
    policy = {"splitBytesRateInThreshold": 10_000, "mergeBytesRateInThreshold": 1_000}
    proposed = rest.call("POST", SIMULATE, policy).json()["proposed"]
    assert (proposed["splitThreshold"], proposed["splits"], proposed["merges"]) == (100, 1, 0)


def test_simulation_rejects_bad_input_and_excess_work(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    assert rest.call("POST", SIMULATE, {}).status_code == 204
    assert rest.error("POST", SIMULATE, {"maxSegments": 0}) == (412, "policy_invalid")
    assert rest.error("POST", f"{SIMULATE}?windowSeconds=604801", {}) == (400, "invalid_parameter")
    record_history("orders", [100])
    assert rest.call("POST", SIMULATE, {"profile": "recommended"}).status_code == 200
    monkeypatch.setattr(simulation, "MAX_CPU_SECONDS", -1)
    for _ in range(simulation.MAX_CONCURRENT + 1):  # A stopped simulation frees its slot.
        assert rest.error("POST", SIMULATE, {}) == (400, "invalid_parameter")


@pytest.mark.django_db(transaction=True)
def test_one_tenant_leaves_a_simulation_slot_for_others(rest: Rest) -> None:
    other = "/admin/v2/scalable/other/default/orders"
    rest.call("PUT", "/admin/v2/tenants/other", {})
    rest.call("PUT", "/admin/v2/namespaces/other/default")
    rest.call("PUT", other)
    running = []
    with ThreadPoolExecutor() as pool, transaction.atomic():
        prepared.execute(f"LOCK TABLE {LoadRollup._meta.db_table}")  # A simulation reads it in its slot.
        for path, slots, limit in ((SIMULATE, 2, 2), (f"{other}/autoScalePolicy/simulate", 1, 3)):
            for _ in range(slots):
                running.append(pool.submit(in_threads, [partial(rest.call, "POST", path, {})]))
                wait_for_lock_waiters(count=len(running))
            refused = rest.call("POST", path, {})
            assert (refused.status_code, refused.json()["fields"]["limit"]) == (429, limit)
    assert [each.result()[0].status_code for each in running] == [204] * 3


def test_simulation_includes_bursts_within_a_minute(rest: Rest) -> None:
    record_history("orders", [5_000] * 3, peak_factor=4)
    current = rest.call("POST", SIMULATE, {}).json()["current"]
    assert max(current["busiestMsgRateIn"]) == pytest.approx(20_000, rel=0.02)
    assert current["overloadedMs"] == 30_000


def test_outage_of_the_load_pipeline_is_not_listed_for_every_topic(rest: Rest) -> None:
    evaluate_topic(incarnation=Topic.objects.get(name="orders").pk)

    assert search(rest, "decisions", "kind=BLOCKED&latest=true") == search(rest, "decisions") == []
    assert search(rest, "decisions", "kind=BLOCKED&topic=public/default/orders") == ["orders"]


def test_topic_is_blocked_until_a_later_decision(rest: Rest) -> None:
    rest.call("POST", f"{NAMESPACE}/orders2/autoScalePolicy", {"maxSegments": 1, "enabled": False})
    for name in ("orders", "orders2"):
        evaluate_at_rate(name, 16_000)
    assert search(rest, "decisions", "kind=BLOCKED&latest=true") == ["orders"]
    rest.call("DELETE", f"{NAMESPACE}/orders/autoScalePolicy")
    evaluate_at_rate("orders", 16_000)
    assert search(rest, "decisions", "kind=BLOCKED&latest=true") == []
    assert search(rest, "decisions", "kind=BLOCKED") == search(rest, "decisions", "kind=SPLIT") == ["orders"]
    assert search(rest, "decisions", "latest=true") == ["orders", "orders2"]
    assert search(rest, "decisions", "fromMs=99999999999999") == []
    assert search(rest, "operations", "status=UNFINISHED") == ["orders"]
    assert search(rest, "operations", "status=FAILED") == []


@pytest.mark.parametrize("resource", ["decisions", "operations"])
def test_search_is_paged_and_follows_grants(rest: Rest, resource: str) -> None:
    for name in ("orders", "orders2"):
        rest.call("DELETE", f"{NAMESPACE}/{name}/autoScalePolicy")
        evaluate_at_rate(name, 16_000)
    assert search(rest, resource, "limit=1") == search(rest, resource, "search=S2") == ["orders2"]
    assert search(rest, resource, "offset=1") == search(rest, resource, "topic=orders") == ["orders"]
    assert search(rest, resource, "namespace=no/such") == search(Rest("vera"), resource) == []
    rest.call("POST", f"{NAMESPACE}/orders/permissions/vera", ["lookup"])
    assert search(Rest("vera"), resource) == ["orders"]
    assert search(Rest("vera"), resource, "topic=orders2") == []
