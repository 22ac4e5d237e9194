"""List and edit scaling windows."""

import time
from typing import Any

from scalable.models import Topic
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
DEFAULT = "/admin/v2/namespaces/public/default"
DAY_MS = 86_400_000
DAILY = {"name": "morning", "cron": "45 7 * * *", "durationSeconds": 600, "minSegments": 4}


def listed(rest: Rest, query: str = "") -> list[dict[str, Any]]:
    windows: list[dict[str, Any]] = rest.json(f"/admin/v2/scalable-windows?{query}")["windows"]
    return windows


def test_windows_are_listed_in_words_with_their_openings(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    rest.call("POST", f"{ORDERS}/scalingWindows", DAILY)
    rest.call("POST", f"{DEFAULT}/scalingWindows", DAILY | {"cron": "* * * * *"})
    before_ms = time.time() * 1000
    always, daily = listed(rest)
    assert (always["scope"], always["open"], always["enabled"]) == ("public/default", True, True)
    assert (daily["scope"], daily["enabled"]) == ("public/default/orders", False)
    assert daily["description"] == "At 07:45 every day"
    assert daily["lastOpeningMs"] % DAY_MS == (7 * 60 + 45) * 60_000
    assert (
        before_ms < daily["nextOpeningMs"] == daily["lastOpeningMs"] + DAY_MS <= time.time() * 1000 + DAY_MS
    )
    assert [each["id"] for each in listed(rest, "limit=1&offset=1")] == [daily["id"]]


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
