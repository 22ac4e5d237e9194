"""The permission `inspect` and the setting `visibleFields`, as they are stored and changed."""

import pytest

from scalable.metadata import versions
from scalable.models import Grant
from tests.support.rest.changes import CHANGES, apply, change, preview, statuses
from tests.support.rest.client import NAMESPACE, Rest

pytestmark = pytest.mark.core

ORDERS = f"{NAMESPACE}/orders"
SUPPORT = f"{ORDERS}/permissions/support"


@pytest.fixture(autouse=True)
def topic(rest):
    assert rest.call("PUT", ORDERS).status_code == 204


def held():
    (grant,) = Rest("support").json("/admin/v2/identity")["grants"]
    return grant["permissions"]


def test_last_release_takes_inspect_for_lookup_and_its_changes_win(rest):
    assert rest.call("POST", SUPPORT, ["inspect"]).status_code == 204

    assert held() == ["inspect", "lookup"]
    assert rest.json(f"{ORDERS}/permissions") == {"support": ["inspect"]}
    assert statuses(preview(change("orders", "grant", ["inspect"], role="support"))) == ["unchanged"]
    exported = rest.json("/admin/v2/namespaces/public/default/config?grants=true")
    assert exported["topics"]["orders"]["grants"] == {"support": ["inspect"]}
    assert Grant.objects.get(role="support").actions == ["lookup"]

    Grant.objects.filter(role="support").update(actions=["produce"])

    assert held() == ["lookup", "produce"]


def test_permission_and_setting_wait_for_the_end_of_an_upgrade(rest, monkeypatch):
    monkeypatch.setattr(versions, "read_running", lambda **_: [("worker", "0.9.0")])

    assert rest.error("POST", SUPPORT, ["inspect"]) == (409, "upgrade_incomplete")
    for refused in (change("", "grant", ["inspect"], role="support"), change("", "visibleFields", ["key"])):
        assert rest.error("POST", CHANGES, {"changes": [refused]}) == (409, "upgrade_incomplete")
    assert rest.call("POST", SUPPORT, ["read"]).status_code == 204


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("value.id, key,\nproperties.a\\,b", ["key", "properties.a\\,b", "value.id"]),
        ([], ["none"]),
        ("", ["none"]),
    ],
)
def test_fields_can_be_a_list_or_a_text(written, stored):
    (outcome,) = apply(change("orders", "visibleFields", written))["changes"]

    assert outcome["change"]["new"] == stored


@pytest.mark.parametrize(
    "written",
    ["id", "value", "value.*", "value.items[0].sku", "value..id", "none, key", "value.a value.b", [7]],
)
def test_slips_in_the_fields_are_refused(rest, written):
    body = {"changes": [change("orders", "visibleFields", written)]}

    assert rest.error("POST", CHANGES, body) == (400, "invalid_parameter")


def test_showing_more_than_before_needs_a_confirmation():
    apply(change("", "visibleFields", ["key", "value.id"]), change("orders", "visibleFields", ["key"]))

    assert preview(change("orders", "visibleFields", None))["harmful"]
    assert not preview(change("orders", "visibleFields", ["none"]))["harmful"]
