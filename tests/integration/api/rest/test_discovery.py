"""The caller's identity and the searches across namespaces."""

from urllib.parse import urlencode

import pytest

from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.rest.client import Rest

TOPICS = ["acme/shop/carts", "acme/shop/orders", "acme/web/orders", "public/default/orders"]


@pytest.fixture(autouse=True)
def topics(rest: Rest) -> None:
    rest.call("PUT", "/admin/v2/tenants/acme", {"adminRoles": []})
    for path in ("namespaces/acme/shop", "namespaces/acme/web", *(f"scalable/{name}" for name in TOPICS)):
        assert rest.call("PUT", f"/admin/v2/{path}").status_code == 204


def search(caller: Rest, query: str = "") -> tuple[list[str], int]:
    page = caller.call("GET", f"/admin/v2/scalable-topics?{query}").json()
    return [f"{topic['namespace']}/{topic['name']}" for topic in page["topics"]], page["total"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("resource", "scope", "visible", "namespaces"),
    [
        ("tenants", "acme", TOPICS[:3], ["acme/shop", "acme/web"]),
        ("namespaces", "acme/shop", TOPICS[:2], ["acme/shop"]),
        ("scalable", "acme/shop/orders", TOPICS[1:2], ["acme/shop"]),
    ],
)
def test_results_follow_grants(
    rest: Rest, resource: str, scope: str, visible: list[str], namespaces: list[str]
) -> None:
    vera = Rest("vera")
    assert search(vera) == ([], 0)
    assert vera.call("GET", "/admin/v2/namespaces").json()["namespaces"] == []
    rest.call("POST", f"/admin/v2/{resource}/{scope}/permissions/vera", ["consume"])
    assert search(vera) == (visible, len(visible))
    assert search(vera, "namespace=public/default") == search(vera, "namespace=no/such") == ([], 0)
    assert vera.call("GET", "/admin/v2/namespaces").json()["namespaces"] == namespaces
    assert vera.call("GET", "/admin/v2/identity").json() == {
        "role": "vera",
        "superuser": False,
        "readOnly": False,
        "binaryUrl": None,
        "roles": ["vera"],
        "grants": [{"scope": scope, "permissions": ["consume", "inspect", "lookup", "read"]}],
    }


def test_pages_do_not_repeat_topics_with_equal_names(rest: Rest) -> None:
    pages = [search(rest, f"search=ORD&limit=1&offset={offset}") for offset in range(3)]
    assert sorted(pages) == [([name], 3) for name in TOPICS[1:]]


def test_search_finds_full_names(rest: Rest) -> None:
    expected = {
        "acme/shop/orders": ["acme/shop/orders"],
        "topic://ACME/shop/ord": ["acme/shop/orders"],
        "A subscription is lagging: billing of acme/web/orders": ["acme/web/orders"],
        "acme/shop/": TOPICS[:2],
        "acme/": TOPICS[:3],
        "eb/ord": ["acme/web/orders"],
        "me/shop/": [],
        "shop": [],
        "%/_": [],
    }
    for text, names in expected.items():
        assert search(rest, urlencode({"search": text}))[0] == names, text


def test_search_finds_subscriptions_by_their_topic(rest: Rest) -> None:
    for topic in TOPICS[1:3]:
        for name in ("billing", "eu/mail"):
            create_subscription(
                name=TopicName.resolve(topic), subscription=name, kind=SubscriptionType.STREAM
            )

    expected = {
        "billing of acme/shop/orders": ["acme/shop/orders billing"],
        "acme/web/orders/eu/mail": ["acme/web/orders eu/mail"],
        "topic://acme/web/orders": ["acme/web/orders billing", "acme/web/orders eu/mail"],
        "u/ma": ["acme/shop/orders eu/mail", "acme/web/orders eu/mail"],
    }
    for text, names in expected.items():
        page = rest.json(f"/admin/v2/scalable-subscriptions?{urlencode({'search': text})}")
        assert [f"{row['topic']} {row['name']}" for row in page["subscriptions"]] == names, text


def test_filter_by_namespace(rest: Rest) -> None:
    assert search(rest, "namespace=acme/shop") == (TOPICS[:2], 2)
    assert rest.error("GET", "/admin/v2/scalable-topics?namespace=acme")[1] == "invalid_name"
    assert rest.call("GET", "/admin/v2/namespaces?search=ME/W").json()["namespaces"] == ["acme/web"]
