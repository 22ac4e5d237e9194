"""List and edit scaling windows."""

import time
from typing import Any

from scalable.models import Topic
from tests.support.cron import OPEN_CRON
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
DEFAULT = "/admin/v2/namespaces/public/default"
DAY_MS = 86_400_000
DAILY = {"name": "morning", "cron": "45 7 * * *", "durationSeconds": 600, "minSegments": 4}
SALE = {
    "name": "sale",
    "startsAt": "2100-11-26T08:00",
    "timeZone": "Europe/Berlin",
    "durationSeconds": 600,
    "minSegments": 8,
}


def listed(rest: Rest, query: str = "") -> list[dict[str, Any]]:
    windows: list[dict[str, Any]] = rest.json(f"/admin/v2/scalable-windows?{query}")["windows"]
    return windows


def test_windows_are_listed_in_words_with_their_openings(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    rest.call("POST", f"{ORDERS}/scalingWindows", DAILY)
    rest.call("POST", f"{DEFAULT}/scalingWindows", DAILY | {"cron": OPEN_CRON})
    before_ms = time.time() * 1000
    always, daily = listed(rest)
    assert (always["scope"], always["open"], always["enabled"]) == ("public/default", True, True)
    assert (daily["scope"], daily["enabled"]) == ("public/default/orders", False)
    assert daily["description"] == "At 07:45 every day"
    assert daily["nextOpeningMs"] % DAY_MS == (7 * 60 + 45) * 60_000
    assert before_ms < daily["nextOpeningMs"] <= time.time() * 1000 + DAY_MS
    assert [each["id"] for each in listed(rest, "limit=1&offset=1")] == [daily["id"]]


def test_endless_window_is_refused_unless_it_was_stored_before(rest):
    endless = DAILY | {"durationSeconds": 3 * 86_400}
    rest.call("PUT", ORDERS)
    assert "never close" in rest.call("POST", f"{ORDERS}/scalingWindows", endless).json()["reason"]

    Topic.objects.filter(name="orders").update(auto_scale_policy={"schedules": [endless]})
    weekend = DAILY | {"name": "weekend", "cron": "0 9 * * SAT-SUN"}
    for _ in range(2):
        assert rest.call("POST", f"{ORDERS}/scalingWindows", weekend).status_code < 300
    descriptions = [each["description"] for each in listed(rest)]
    assert descriptions == ["At 07:45 every day", "At 09:00 on Saturday and Sunday"]
    assert listed(rest)[1]["cron"] == weekend["cron"]


def test_edits_keep_the_rest_of_the_policy_and_reject_stale_ids(rest: Rest) -> None:
    unnamed = {"cron": "0 9 * * *", "durationSeconds": 60, "minSegments": 2}
    path = f"{ORDERS}/scalingWindows"
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 8, "schedules": [unnamed, DAILY]})
    old_id = listed(rest)[0]["id"]
    rest.call("POST", f"{path}?replaces={old_id}", unnamed | {"name": "nine"})
    rest.call("POST", path, DAILY | {"minSegments": 5})
    assert rest.error("POST", f"{path}?replaces={old_id}", DAILY) == (404, "scaling_window_not_found")
    assert rest.error("POST", path, DAILY | {"minSegments": 9}) == (412, "policy_invalid")
    assert rest.error("POST", path, DAILY | {"timeZone": "Mars"}) == (400, "malformed_body")
    assert [(each["name"], each["minSegments"]) for each in listed(rest)] == [("nine", 2), ("morning", 5)]
    for window in listed(rest):
        assert rest.call("DELETE", f"{path}/{window['id']}").status_code == 204
    assert rest.json(f"{ORDERS}/autoScalePolicy") == {"maxSegments": 8}


def test_one_time_window_leaves_the_recurring_ones_alone(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{DEFAULT}/scalingWindows", DAILY)
    rest.call("POST", f"{ORDERS}/scalingWindows", SALE)

    _, sale = listed(rest)
    assert sale["description"] == "At 08:00 on Friday, November 26, 2100"
    assert (sale["cron"], sale["open"], sale["ended"], sale["lastOpeningMs"]) == (None, False, False, None)
    assert sale["nextOpeningMs"] % DAY_MS == 7 * 3_600_000
    assert rest.json(f"{ORDERS}/autoScalePolicy/effective")["policy"]["schedules"] == [DAILY]
    assert rest.json(f"{ORDERS}/autoScalePolicy") == {"oneTimeSchedules": [SALE]}

    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"schedules": []})
    rest.call("POST", f"{ORDERS}/scalingWindows", SALE)
    rest.call("DELETE", f"{ORDERS}/scalingWindows/{sale['id']}")
    assert rest.json(f"{ORDERS}/autoScalePolicy") == {"schedules": []}


def test_one_time_window_is_refused_if_it_cannot_take_effect(rest: Rest) -> None:
    path, past = f"{ORDERS}/scalingWindows", SALE | {"startsAt": "2020-11-27T08:00"}
    rest.call("PUT", ORDERS)

    assert rest.error("POST", path, past) == (400, "scaling_window_ended")
    for endpoint in ("autoScalePolicy", "decisions/preview"):
        refusal = rest.error("POST", f"{ORDERS}/{endpoint}", {"oneTimeSchedules": [past]})
        assert refusal == (400, "scaling_window_ended")
    assert rest.error("POST", path, SALE | {"minSegments": 65}) == (412, "policy_invalid")
    assert rest.error("POST", path, SALE | DAILY) == (400, "malformed_body")
    assert listed(rest) == []


def test_ended_windows_block_no_edit_and_make_room_for_new_ones(rest: Rest) -> None:
    past = [SALE | {"name": str(year), "startsAt": f"{year}-11-27T08:00"} for year in range(2000, 2020)]
    rest.call("PUT", ORDERS)
    Topic.objects.filter(name="orders").update(auto_scale_policy={"oneTimeSchedules": past})
    assert {(window["ended"], window["nextOpeningMs"]) for window in listed(rest)} == {(True, None)}

    lowered = {"maxSegments": 2, "oneTimeSchedules": past}
    assert rest.call("POST", f"{ORDERS}/autoScalePolicy", lowered).status_code == 204
    rest.call("POST", f"{ORDERS}/scalingWindows", SALE | {"minSegments": 2})
    assert [window["name"] for window in listed(rest)] == [*map(str, range(2001, 2020)), "sale"]

    too_many = {"oneTimeSchedules": [SALE | {"name": str(number)} for number in range(21)]}
    assert rest.error("POST", f"{ORDERS}/autoScalePolicy", too_many) == (400, "malformed_policy")


def test_list_shows_only_granted_scopes_and_survives_a_corrupt_policy(rest: Rest) -> None:
    for name in ("orders", "carts", "corrupt"):
        rest.call("PUT", f"{NAMESPACE}/{name}")
        rest.call("POST", f"{NAMESPACE}/{name}/scalingWindows", DAILY)
    rest.call("POST", f"{DEFAULT}/scalingWindows", DAILY)
    rest.call("POST", f"{ORDERS}/permissions/viewer", ["lookup"])
    Topic.objects.filter(name="corrupt").update(auto_scale_policy={"schedules": [1]})
    assert len(listed(rest)) == 3
    assert [each["scope"] for each in listed(Rest("viewer"))] == ["public/default/orders"]
    assert listed(Rest("stranger")) == []
