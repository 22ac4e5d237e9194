"""The events that mark a topic's charts."""

from typing import Any

from scalable.domain.autoscale.schedules import Schedule
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import Operation, Topic
from scalable.services import audit
from tests.support.cron import OPEN_CRON
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.scaling import evaluate_at_rate, evaluate_topic

ORDERS = f"{NAMESPACE}/orders"
ALWAYS = {"name": "sale", "cron": OPEN_CRON, "durationSeconds": 3_600, "minSegments": 2}
HOUR_MS = 3_600_000


def annotations(rest: Rest, query: str = "") -> list[dict[str, Any]]:
    body = rest.json(f"{ORDERS}/annotations?{query}")
    assert not body["truncated"]
    found: list[dict[str, Any]] = body["annotations"]
    return found


def test_layout_changes_are_marked_in_their_time_range(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    complete_operation(rest, f"{ORDERS}/split/0", {"boundaries": [10, 20]})
    complete_operation(rest, f"{ORDERS}/merge/1/2")
    complete_operation(rest, f"{ORDERS}/rebucket/4?bucketCount=7")
    found = annotations(rest)
    assert [each["text"] for each in found] == [
        "Split #0 into 3 segments",
        "Merge #1 and #2 into #4",
        "Rebucket #4 into #5",
    ]
    assert annotations(rest, f"toMs={found[0]['fromMs']}") == found[:1]


def test_windows_follow_the_policy_of_their_time_and_hide_overridden_values(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 8, "schedules": [ALWAYS]})
    rest.call("POST", "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy", {"maxSegments": 9})
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 8, "enabled": False})
    rest.call("POST", f"{ORDERS}/permissions/viewer", ["lookup"])
    added, window, off, removed = annotations(Rest("viewer"))
    assert added["text"] == "Policy changed: maxSegments from 64 to 8, schedules"
    assert (window["kind"], window["fromMs"], window["toMs"]) == (
        "WINDOW",
        added["fromMs"],
        removed["fromMs"],
    )
    assert (off["kind"], off["fromMs"]) == ("NO_AUTOSCALING", removed["fromMs"])


def test_periods_without_load_data_or_with_a_paused_autoscaler_are_marked(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    evaluate_topic(incarnation=Topic.objects.get(name="orders").pk)
    evaluate_at_rate("orders", 10)
    recovered_ms = rest.json(f"{ORDERS}/decisions")["decisions"][0]["atMs"]
    audit.record("schedule.pause", "schedule://autoscale-tick")
    before_ms = milliseconds(database_now())
    outage, pause = annotations(rest)
    assert (outage["kind"], outage["toMs"]) == ("LIMITED_AUTOSCALING", recovered_ms)
    assert "paused" in pause["text"]
    assert pause["toMs"] >= before_ms


def test_automatic_split_without_load_data_is_not_marked_as_no_autoscaling(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    evaluate_topic(incarnation=Topic.objects.get(name="orders").pk)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"schedules": [ALWAYS]})
    evaluate_topic(incarnation=Topic.objects.get(name="orders").pk)
    assert Operation.objects.exists()
    assert {each["kind"] for each in annotations(rest)} == {"POLICY", "WINDOW", "LIMITED_AUTOSCALING"}


def test_windows_cover_a_day_on_which_the_clocks_go_back() -> None:
    midnight_ms = 1_792_886_400_000  # 25 October 2026, UTC. Berlin repeats 02:00 to 03:00.
    for cron, hours in (("30 2 * * *", [0.5]), ("30 * * * *", [0.5, 1.5, 2.5])):
        schedule = Schedule(cron=cron, time_zone="Europe/Berlin", duration_seconds=600, min_segments=2)
        windows = schedule.windows(midnight_ms, midnight_ms + 3 * HOUR_MS)
        assert [(each.start_ms - midnight_ms) / HOUR_MS for each in windows] == hours
