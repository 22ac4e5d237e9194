"""Names with special characters either work everywhere or are rejected."""

import json
from collections.abc import Iterator
from urllib.parse import quote

import httpx
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer, SubscriptionForbidden
from tests.support.processes import LiveNode, token
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

ACCEPTED = {
    "dots": "a.b..c...",
    "only dots": "...",
    "a percent sign": "100%",
    "an escape of a letter": "%41",
    "an escape of a slash": "%2F",
    "escapes of dots": "%2e%2e",
    "non-ASCII": "Zürich-名前-🚀",
    "two forms of one letter": "e\u0301",
    "right to left": "אבג",
    "255 characters": "x" * 255,
    "255 wide characters": "🚀" * 255,
    "like a segment": "0000-ffff-0",
    "a route name": "subscriptions",
    "another route name": "autoScalePolicy",
    "markup": "<b onmouseover=alert(1)>&amp;\"'",
    "a query": "a?b=c&d#e",
    "a template": "{{7*7}}${x}",
    "spaces": "a  b c",
    "SQL": "'; DROP TABLE scalable_topic; --",
    "a scheme": "topic:",
    "a pattern": "%_\\",
    "a number": "0",
}
REJECTED = {
    "a slash": "a/b",
    "a closing tag": "</script>",
    "a path to another endpoint": "x/subscriptions/s",
    "nothing but a slash": "/",
    "the parent": "..",
    "itself": ".",
    "256 characters": "x" * 256,
    "NUL": "a\x00b",
    "a line feed": "a\nb",
    "an escape character": "\x1b[31m",
    "a line separator": "a\u2028b",
}
TENANTS, NAMESPACES = "/admin/v2/tenants", "/admin/v2/namespaces"
TOPICS = "/admin/v2/scalable"


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[httpx.Client]:
    with httpx.Client(
        base_url=live_node.url, headers=live_node.headers, timeout=60, trust_env=False
    ) as client:
        yield client


def request(admin: httpx.Client, method: str, path: str, body: object = None) -> httpx.Response:
    """Send the path verbatim, without resolving `..`."""
    base = httpx.URL(admin.base_url)
    url = httpx.URL(scheme=base.scheme, host=base.host, port=base.port, raw_path=path.encode())
    return admin.request(method, url, json=body)


def escaped(name: str) -> str:
    """Percent-encode a name, including the dots that clients and proxies would resolve."""
    return quote(name, safe="").replace(".", "%2E")


@pytest.mark.nightly
@pytest.mark.slow
def test_unusual_names_work_from_creation_to_deletion(admin: httpx.Client) -> None:
    for kind, name in ACCEPTED.items():
        part = escaped(name)
        role = name.strip().replace("*", "+")  # Roles cannot have surrounding spaces or an asterisk.
        tenant, namespace = f"{TENANTS}/{part}", f"{NAMESPACES}/{part}/{part}"
        topic = f"{TOPICS}/{part}/{part}/{part}"
        subscription = f"{topic}/subscriptions/{part}"
        for method, path, body in (
            ("PUT", tenant, {"adminRoles": [role]}),
            ("PUT", namespace, None),
            ("PUT", f"{topic}?numInitialSegments=2", {name: name}),
            ("PUT", f"{subscription}?type=QUEUE", None),
            ("POST", f"{subscription}/skip-all", None),
            ("POST", f"{topic}/autoScalePolicy", {"maxSegments": 3}),
            ("POST", f"{topic}/permissions/{escaped(role)}", ["consume"]),
            ("GET", f"{topic}/segments/0/stats", None),
            ("GET", f"{topic}/stats", None),
            ("GET", f"{topic}/locate?key={quote(name, safe='')}", None),
            ("POST", f"{topic}/split/0?preview=true", None),
        ):
            response = request(admin, method, path, body)
            assert response.status_code in {200, 204}, (kind, method, path, response.text)
        assert request(admin, "GET", tenant).json()["adminRoles"] == [role], kind
        assert request(admin, "GET", topic).json()["name"] == f"topic://{name}/{name}/{name}", kind
        assert request(admin, "GET", topic).json()["properties"] == {name: name}, kind
        listed = request(admin, "GET", f"{TOPICS}/{part}/{part}?property={quote(f'{name}={name}', safe='')}")
        if "=" not in name:  # The first "=" separates key and value.
            assert listed.json() == [f"topic://{name}/{name}/{name}"], kind
        assert request(admin, "GET", f"{NAMESPACES}/{part}").json() == [f"{name}/{name}"], kind
        subscriptions = request(admin, "GET", f"{topic}/subscriptions").json()["subscriptions"]
        assert [each["name"] for each in subscriptions] == [name], kind
        summaries = request(admin, "GET", f"{TOPICS}-topics/{part}/{part}?search={quote(name, safe='')}")
        assert [each["name"] for each in summaries.json()["topics"]] == [name], kind
        for path in (subscription, topic, namespace, tenant):
            assert request(admin, "DELETE", path).status_code == 204, (kind, path)
        assert name not in request(admin, "GET", TENANTS).json(), kind


@pytest.mark.slow
def test_invalid_names_are_rejected_everywhere(admin: httpx.Client) -> None:
    for kind, name in REJECTED.items():
        part = escaped(name)
        for path in (
            f"{TENANTS}/{part}",
            f"{NAMESPACES}/public/{part}",
            f"{TOPICS}/public/default/{part}",
            *([] if "/" in name else [f"{TOPICS}/public/default/orders/subscriptions/{part}"]),
        ):
            for method in ("PUT", "DELETE"):
                response = request(admin, method, path)
                assert (response.status_code, response.json()["code"]) == (400, "invalid_name"), (kind, path)
                assert response.headers["Content-Type"].startswith("application/json")
    assert request(admin, "GET", f"{TOPICS}/public/default").json() == []


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("part", ["%ff", "%C3%28", "%ED%A0%80", "a%2Fb", "a%2fb"])
def test_ambiguous_path_encoding_is_rejected(admin: httpx.Client, part: str) -> None:
    response = request(admin, "PUT", f"{TOPICS}/public/default/{part}")
    assert (response.status_code, response.json()["code"]) == (400, "invalid_name")
    assert request(admin, "GET", f"{TOPICS}/public/default").json() == []


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("query", ["key=%FF", "key=a&at=%C3%28", "%ff=1", "key=%ED%A0%80"])
def test_invalid_utf8_query_is_rejected(admin: httpx.Client, query: str) -> None:
    orders = f"{TOPICS}/public/default/orders"
    request(admin, "PUT", orders)
    response = request(admin, "GET", f"{orders}/locate?{query}")
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")
    assert response.json()["fields"]["parameter"] in {"key", "at", "\ufffd"}
    assert request(admin, "GET", f"{orders}/locate?key=%EF%BF%BD").status_code == 200  # A real U+FFFD.


def test_encoded_slash_cannot_reach_another_endpoint(admin: httpx.Client) -> None:
    """If the slashes were decoded, this topic deletion would delete a subscription."""
    orders = f"{TOPICS}/public/default/orders"
    request(admin, "PUT", orders)
    request(admin, "PUT", f"{orders}/subscriptions/s")
    assert request(admin, "DELETE", f"{orders}%2Fsubscriptions%2Fs").status_code == 400
    assert len(request(admin, "GET", f"{orders}/subscriptions").json()["subscriptions"]) == 1


def test_slashes_stay_within_a_subscription_name(live_node: LiveNode) -> None:
    topic, names = "100%25", ["s", "s/roles", "s%2Froles", "/", "../s", "a/%2F/é"]
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(topic)
        for name in names:
            admin.create_subscription(topic, name)
        while names:
            assert {each["name"] for each in admin.list_subscriptions(topic)} == set(names)
            admin.delete_subscription(topic, names.pop())


@pytest.mark.nightly
def test_clients_can_have_slashes_in_their_names(live_node: LiveNode) -> None:
    url, owner = live_node.url, token("owner")
    with Admin(url, live_node.admin_token) as admin:
        admin.create_topic("orders")
        for role in ("owner", "other"):
            admin.grant_on_namespace("public/default", role, ["produce", "consume"])
        with Producer(url, "orders", owner, name="a/producer") as producer:
            producer.send("key", b"value")
        with QueueConsumer(url, "orders", "a/queue", owner, name="a/consumer", max_deliveries=1) as worker:
            worker.negative_acknowledge(worker.receive(TIMEOUT_SECONDS))
            wait_until(lambda: not admin.get_subscription("orders", "a/queue")["msgBacklog"])
        with StreamConsumer(url, "orders-a_queue-DLQ", "a/stream", owner) as consumer:
            assert consumer.receive(TIMEOUT_SECONDS).value == b"value"
        with pytest.raises(SubscriptionForbidden):
            StreamConsumer(url, "orders-a_queue-DLQ", "a/stream", token("other"))


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "path",
    ["topics/public/%ff", "topics/public/a%2fb", "lookup/public/default/%C3%28", "queue/a/b/c%2Fd/s"],
)
async def test_websockets_reject_ambiguous_path_encoding(live_node: LiveNode, path: str) -> None:
    address = f"{live_node.socket_url}/ws/v2/scalable/{path}"
    with pytest.raises(InvalidStatus) as rejection:
        await connect(address, additional_headers=live_node.headers, proxy=None)
    response = rejection.value.response
    assert (response.status_code, json.loads(response.body)["code"]) == (400, "invalid_name")
