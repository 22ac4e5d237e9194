"""The admins of a tenant or namespace manage its webhooks, which send only to allowed origins."""

import threading
from collections.abc import Iterator

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.models import AuditEvent, Problem, Topic, Webhook, WebhookDelivery
from scalable.node.cluster_metrics import webhook_metrics
from scalable.services import audit
from scalable.services.webhooks import delivery, lifecycle
from tasks.jobs import send_notifications
from tests.support.receiver import SECRET_PATH, Receiver, receive_webhooks
from tests.support.rest.client import ROOT, Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("transactional_db", "redis_url")

API = "/admin/v2"
ORIGINS = f"{API}/webhook-origins"
SHOP = "acme/shop/ops"


def call(role, method, path, body=None):
    response = Rest(role).call(method, path, body)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def locate(name):
    *owner, name = name.split("/")
    return "/".join([API, *([], ["tenants"], ["namespaces"])[len(owner)], *owner, "webhooks", name])


def find_origin(receiver):
    return receiver.url.removesuffix(SECRET_PATH)


def create_namespace(path):
    call("admin", "PUT", f"{API}/namespaces/{path}")
    call("admin", "POST", f"{API}/namespaces/{path}/permissions/{path.partition('/')[2]}", ["admin"])


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    """Each of `acme`, `rival`, `shop` and `billing` is the admin role of the scope of that name."""
    for tenant in ("acme", "rival"):
        call("admin", "PUT", f"{API}/tenants/{tenant}", {"adminRoles": [tenant]})
    for namespace in ("acme/shop", "acme/billing"):
        create_namespace(namespace)

    with receive_webhooks() as running:
        call("admin", "POST", ORIGINS, {"origin": find_origin(running)})
        yield running
    for thread in threading.enumerate():
        if thread.name.startswith("webhook-"):
            thread.join()


def create(receiver, name=SHOP, role="shop", **body):
    return call(role, "PUT", locate(name), {"url": receiver.url, **body})


def list_names(role):
    return [webhook["name"] for webhook in call(role, "GET", f"{API}/webhooks")["webhooks"]]


def start(path, **columns):
    scope = dict(zip(("tenant", "namespace", "topic"), path.split("/"), strict=False))
    if "topic" in scope:
        call("admin", "PUT", f"{ROOT}/{path}")
        scope["incarnation"] = Topic.objects.latest("pk").pk
    values = {"kind": "lag", "severity": "warning", "summary": "It lags.", "fix": "Add consumers."}
    times = {"started_at_ms": 1, "found_at_ms": 1, "is_open": True}
    return Problem.objects.create(details={}, **(scope | values | times | columns))


def send(name=SHOP):
    delivery.announce()
    if thread := delivery.start_sending(name=name):
        thread.join()


def list_events(receiver):
    return [(payload["type"], payload["data"].get("resource")) for payload in receiver.payloads]


def test_team_sees_and_changes_only_its_own_webhooks(receiver):
    call("admin", "PUT", locate("ops"), {"url": receiver.url, "scope": "acme/shop"})
    for name in (SHOP, "acme/billing/ops", "acme/ops", "rival/ops"):
        create(receiver, name, role=name.split("/")[-2])
    call("admin", "POST", f"{ROOT}/acme/shop/orders/permissions/topic-admin", ["admin"])
    call("admin", "POST", f"{API}/tenants/acme/permissions/worker", ["produce", "consume"])

    assert list_names("shop") == [SHOP]
    assert list_names("acme") == ["acme/ops", "acme/billing/ops", SHOP]
    assert list_names("admin") == ["ops", "acme/ops", "acme/billing/ops", SHOP, "rival/ops"]
    assert call("shop", "GET", ORIGINS)["origins"] == [{"origin": find_origin(receiver), "webhooks": [SHOP]}]
    for role in ("topic-admin", "worker", "system"):
        assert (list_names(role), call(role, "GET", ORIGINS)) == ([], {"origins": []})

    # The answer is the same whether the webhook exists or not.
    for name in ("ops", "acme/ops", "acme/billing/ops", "acme/billing/none", "rival/ops"):
        for method, suffix in (("DELETE", ""), ("POST", "/secret"), ("GET", "/deliveries")):
            assert Rest("shop").error(method, locate(name) + suffix) == (403, "forbidden")
    assert Rest("acme").error("DELETE", f"{API}/tenants/acme/webhooks/shop%2Fops")[0] in {400, 404}
    assert Rest("shop").error("PUT", locate(SHOP), {"url": receiver.url}) == (409, "webhook_conflict")

    call("shop", "DELETE", locate(SHOP))
    assert list_names("admin") == ["ops", "acme/ops", "acme/billing/ops", "rival/ops"]
    _, pending, *_ = webhook_metrics()
    assert [sample.labels["webhook"] for sample in pending.samples] == list_names("admin")


def test_changes_are_audited_and_charged_to_the_team(receiver):
    audit.budgets.clear()
    secret = create(receiver)["secret"]
    assert audit.budgets.measure().keys() == {"acme", "acme/shop"}
    Rest("billing").call("DELETE", locate(SHOP))

    events = AuditEvent.objects.filter(action__startswith="webhook.").order_by("pk")
    assert list(events.values_list("actor", "action", "target", "outcome")) == [
        ("admin", "webhook.allow_origin", "webhook-origins", "done"),
        ("shop", "webhook.create", "acme/shop/webhooks/ops", "done"),
        ("billing", "webhook.delete", "acme/shop/webhooks/ops", "forbidden"),
    ]
    stored = str([list(events.values()), list(Webhook.objects.values("origin"))])
    assert SECRET_PATH not in stored
    assert secret not in stored


def test_scope_cannot_leave_the_owner(receiver):
    create(receiver, scope="acme/shop/orders")

    for scope in ("acme", "acme/billing", "acme/shopping", "topic://rival/none/orders", "nobody"):
        assert Rest("shop").error("POST", locate(SHOP), {"scope": scope}) == (400, "invalid_parameter")
    assert Rest("shop").error("POST", locate(SHOP), {"kinds": ["service"]}) == (400, "invalid_parameter")

    call("shop", "POST", locate(SHOP), {"scope": "/"})
    assert Webhook.objects.get().scope == "acme/shop"


def test_webhook_gets_the_problems_that_its_admin_can_read(receiver):
    create(receiver)
    start("", kind="credential")
    start("acme", kind="quota")
    start("acme", kind="capacity", subject="outlook/storage")
    start("acme/billing/invoices")
    send()
    assert receiver.requests == []  # Without a topic, a full tenant is none of the team's business.

    problem = start("acme/shop/orders")
    send()
    readable = call("shop", "GET", f"{API}/scalable-problems")["problems"]
    expected = {problem["id"] for problem in readable if problem["kind"] != "service"}
    assert {payload["data"]["id"] for payload in receiver.payloads} == expected
    assert sorted(resource for _, resource in list_events(receiver)) == ["acme", "acme/shop/orders"]

    Problem.objects.all().delete()
    send()
    assert ("problem.ended", problem.tenant) in list_events(receiver)
    assert len(receiver.requests) == 4


def test_url_needs_an_allowed_origin_in_any_spelling(receiver):
    """Nothing is sent to these URLs, because there is no problem."""
    for origin in ("HTTPS://Chat.Example:443/", "https://chat.example", "http://bücher.example:8080"):
        call("admin", "POST", ORIGINS, {"origin": origin})
    allowed = [row["origin"] for row in call("shop", "GET", ORIGINS)["origins"]]
    assert allowed == [find_origin(receiver), "http://xn--bcher-kva.example:8080", "https://chat.example"]
    create(receiver)

    for url in ("https://CHAT.example:443/a", "https://me:key@chat.example", "http://BÜCHER.example:8080/?a"):
        call("shop", "POST", locate(SHOP), {"url": url})
    for url in (
        "http://chat.example/key",
        "http://chat.example:443/key",
        "https://chat.example:8443/key",
        "https://chat.example:0/key",
        "https://chat.example./key",
        "https://sub.chat.example/key",
        "https://chat.example.other.example/key",
        "https://chat.example@other.example/key",
        "https://chat.example\\@other.example/key",
        "https://other.example#@chat.example/key",
    ):
        for method, name in (("POST", SHOP), ("PUT", "acme/shop/new")):
            refusal = Rest("shop").call(method, locate(name), {"url": url})
            assert refusal.json()["code"] == "webhook_origin_refused", url
            assert "key" not in refusal.text

    for origin in ("chat.example", "https://chat.example/team", "https://*.example", "https://a@b.example"):
        assert Rest().error("POST", ORIGINS, {"origin": origin}) == (400, "invalid_parameter")
    assert Rest().error("DELETE", f"{ORIGINS}?origin=https://typo.example")[1] == "webhook_origin_not_found"


def test_redirect_is_not_followed(receiver):
    create(receiver)
    with receive_webhooks() as elsewhere:
        receiver.status, receiver.headers = 307, {"Location": elsewhere.url}
        call("shop", "POST", f"{locate(SHOP)}/test")
        send()

    assert (len(receiver.requests), elsewhere.requests) == (1, [])
    assert WebhookDelivery.objects.get().state == "failed"


def test_removed_origin_stops_deliveries_until_it_is_allowed_again(receiver):
    create(receiver)
    create(receiver, "ops", role="admin", scope="rival")
    start("acme/shop/queued")
    delivery.announce()
    call("shop", "POST", f"{locate(SHOP)}/test")

    call("admin", "DELETE", f"{ORIGINS}?origin={find_origin(receiver)}")
    start("acme/shop/later")
    send()

    assert receiver.requests == []
    (webhook,) = call("shop", "GET", f"{API}/webhooks")["webhooks"]
    assert (webhook["blocked"], webhook["lastError"]) == (True, delivery.BLOCKED_ERROR)

    call("admin", "POST", f"{locate('ops')}/test")  # The list does not apply to a superuser's webhook.
    send("ops")
    call("admin", "POST", ORIGINS, {"origin": find_origin(receiver)})
    send()
    assert [resource for _, resource in list_events(receiver)] == [
        None,
        "acme/shop/queued",
        "acme/shop/later",
    ]


def test_recreated_namespace_or_tenant_revives_no_webhook(receiver):
    create(receiver)
    create(receiver, "acme/of-shop", role="acme", scope="acme/shop/orders")
    create(receiver, "acme/ops", role="acme")
    create(receiver, "for-shop", role="admin", scope="acme/shop")
    create(receiver, "for-acme", role="admin", scope="acme")
    create(receiver, "all", role="admin")
    call("shop", "POST", f"{locate(SHOP)}/test")

    call("acme", "DELETE", f"{API}/namespaces/acme/shop")
    create_namespace("acme/shop")
    send()
    assert (list_names("admin"), receiver.requests) == (["all", "for-acme", "acme/ops"], [])

    for path in ("namespaces/acme/shop", "namespaces/acme/billing", "tenants/acme"):
        call("admin", "DELETE", f"{API}/{path}")
    call("admin", "PUT", f"{API}/tenants/acme", {"adminRoles": ["acme"]})
    assert list_names("admin") == ["all"]
    assert AuditEvent.objects.filter(action="webhook.delete").count() == 5


def test_limits_leave_room_for_other_teams(receiver, monkeypatch):
    monkeypatch.setattr(lifecycle, "MAX_WEBHOOKS", 2)
    monkeypatch.setattr(lifecycle, "MAX_PER_NAMESPACE", 1)
    body = {"url": receiver.url}

    create(receiver)
    assert "1 webhooks per namespace" in Rest("shop").call("PUT", locate("acme/shop/more"), body).text
    create(receiver, "acme/billing/ops", role="billing")
    assert "2 webhooks per tenant" in Rest("acme").call("PUT", locate("acme/ops"), body).text

    create(receiver, "rival/ops", role="rival")
    create(receiver, "ops", role="admin")


def test_slow_receiver_does_not_hold_up_another_team(receiver):
    with receive_webhooks() as slow:
        slow.responding.clear()
        call("admin", "POST", ORIGINS, {"origin": find_origin(slow)})
        create(slow, "acme/billing/ops", role="billing")
        create(receiver)
        start("acme/billing/invoices")
        start("acme/shop/orders")
        delivery.announce()

        send_notifications("acme/billing/ops")
        wait_until(lambda: slow.requests)
        send()

        assert list_events(receiver) == [("problem.started", "acme/shop/orders")]
        assert WebhookDelivery.objects.get(state="pending").webhook.owner == "acme/billing"


def test_webhooks_without_news_cost_no_statement(receiver):
    def count_statements():
        with CaptureQueriesContext(connection) as queries:
            delivery.announce()
            list_names("acme")
            call("acme", "GET", ORIGINS)
        return len(queries)

    start("acme/billing/invoices")
    create(receiver)
    with_one = count_statements()
    for number in range(5):
        create(receiver, f"{SHOP}{number}")

    assert count_statements() <= with_one
