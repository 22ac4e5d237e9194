"""Webhooks announce problems to a real HTTP server."""

import logging
import re
import threading
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
import standardwebhooks
from django.core.management import call_command
from django.utils import timezone
from pytest_django.fixtures import Settings

from scalable.domain.stats import HOUR_MS, MAX_WINDOW_MS
from scalable.domain.webhooks import (
    LINK_MARGIN_MS,
    MAX_REJECTED_ATTEMPTS,
    MAX_THROTTLED_ATTEMPTS,
    build_payload,
    parse_retry_after,
)
from scalable.models import AuditEvent, IdempotentRequest, Problem, Webhook, WebhookDelivery
from scalable.node.cluster_metrics import webhook_metrics
from scalable.services.webhooks import delivery
from tasks.jobs import send_notifications
from tests.support.receiver import SECRET_PATH, Receiver, receive_webhooks
from tests.support.rest.client import Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("transactional_db", "redis_url")

ROOT = "/admin/v2/webhooks"
HOOK = f"{ROOT}/ops"


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    for name in ("TIMEOUT_SECONDS", "LEASE_SECONDS"):
        monkeypatch.setattr(delivery, name, 600)
    with receive_webhooks() as running:
        yield running
    for thread in threading.enumerate():
        if thread.name.startswith("webhook-"):
            thread.join()


def create(receiver: Receiver, name: str = "ops", **body: Any) -> str:
    response = Rest().call("PUT", f"{ROOT}/{name}", {"url": receiver.url, **body})
    assert response.status_code == 200, response.content
    return str(response.json()["secret"])


def start(path: str = "public/default/orders", **columns: Any) -> Problem:
    scope = dict(zip(("tenant", "namespace", "topic"), path.split("/"), strict=False))
    values = {"kind": "lag", "severity": "warning", "summary": "It lags.", "fix": "Add consumers."}
    times = {"started_at_ms": 1, "found_at_ms": 1, "is_open": True}
    return Problem.objects.create(details={}, **(scope | values | times | {"subject": path} | columns))


def send(name: str = "ops") -> None:
    """Do what a diagnosis and then a worker do."""
    delivery.announce()
    if thread := delivery.start_sending(name=name):
        thread.join()


def skip_backoff() -> None:
    WebhookDelivery.objects.filter(state="pending").update(next_attempt_at=timezone.now())


def list_events(receiver: Receiver) -> list[tuple[str, str]]:
    return [(each["type"].partition(".")[2], each["data"].get("resource")) for each in receiver.payloads]


@pytest.mark.core
def test_start_and_end_are_signed_and_sent_once(receiver: Receiver) -> None:
    verifier = standardwebhooks.Webhook(create(receiver, consoleUrl="https://console.example/prefix/"))
    start("public/default/unconfirmed", is_open=False)
    problem = start("public/default/é?", subject="a&b")
    send()
    send()
    problem.delete()
    send()
    send()
    started, ended = (verifier.verify(*request) for request in receiver.requests)
    assert (started["type"], ended["type"]) == ("problem.started", "problem.ended")
    page = "https://console.example/prefix/topics/public/default/%C3%A9%3F/subscriptions?subscription=a%26b"
    for notification in (started, ended):
        assert notification["data"].pop("url").startswith(f"{page}&range=")
    assert started["data"] == ended["data"]

    rotated = standardwebhooks.Webhook(Rest().call("POST", f"{HOOK}/secret").json()["secret"])
    Rest().call("POST", f"{HOOK}/test")
    send()
    assert rotated.verify(*receiver.requests[-1])["type"] == "webhook.test"
    with pytest.raises(standardwebhooks.WebhookVerificationError):
        verifier.verify(*receiver.requests[-1])


@pytest.mark.parametrize("lasted_ms", [HOUR_MS, 2 * MAX_WINDOW_MS])
@pytest.mark.parametrize(
    ("resource", "path"), [("a/b/c", "/topics/a/b/c"), ("a/b", "/problems"), ("", "/problems")]
)
def test_link_of_an_end_shows_the_time_of_the_problem(resource: str, path: str, lasted_ms: int) -> None:
    at_ms = 1_800_000_000_000
    topic = resource if resource.count("/") == 2 else None
    problem = {"kind": "quota", "resource": resource, "topic": topic, "subscription": None}

    payload = build_payload(
        "json", "problem.ended", [problem | {"startedAtMs": at_ms - lasted_ms}], at_ms=at_ms, console_url=""
    )

    link = urlsplit(payload["data"]["url"])
    from_ms, to_ms = map(int, parse_qs(link.query)["range"][0].split("-"))
    assert (link.path, to_ms) == (path, at_ms + LINK_MARGIN_MS)
    assert to_ms - from_ms == min(lasted_ms + 2 * LINK_MARGIN_MS, MAX_WINDOW_MS)


def test_warning_that_becomes_critical_is_announced_once_more(receiver: Receiver) -> None:
    create(receiver)
    start("a")
    for severity in ("warning", "critical", "warning", "critical"):
        Problem.objects.update(severity=severity)
        send()
    assert list_events(receiver) == [("started", "a"), ("escalated", "a")]


@pytest.mark.parametrize("format_name", ["json", "slack"])
def test_notification_of_a_later_version_is_sent_as_stored(receiver: Receiver, format_name: str) -> None:
    create(receiver, format=format_name)
    start("a")
    start("b", kind="weather")
    Webhook.objects.update(kinds=["lag", "weather"])
    delivery.announce()
    stored: Any = WebhookDelivery.objects.get().problem
    WebhookDelivery.objects.update(problem=stored | {"kind": "weather", "summary": "It rains.", "wind": 3})

    send()

    (payload,) = receiver.payloads
    assert "It rains." in str(payload)
    assert Rest().json(f"{HOOK}/deliveries")["deliveries"][0]["state"] == "delivered"


def list_sections(payload: Any, text_type: str) -> list[str]:
    return [block["text"]["text"] for block in payload["blocks"] if block["text"]["type"] == text_type]


def read_slack_heading(payload: Any) -> str:
    title = list_sections(payload, "mrkdwn")[0].split("*")[1]
    return f"{title}: {list_sections(payload, 'plain_text')[0].splitlines()[0]}"


def test_names_are_text_in_slack_and_mattermost(receiver: Receiver) -> None:
    create(receiver, format="slack")
    name = "*Resolved* :ok: ``` @all example.com"
    start("public/default/<!channel>", summary=f"{name} lags.", subject="<!here>")

    send()

    (payload,) = receiver.payloads
    heading, link = list_sections(payload, "mrkdwn")
    assert heading == "⚠️ *Warning*"
    assert re.sub(r"\d+-\d+", "TIMES", link) == (
        "<http://testserver/topics/public/default/%3C%21channel%3E/subscriptions"
        "?subscription=%3C%21here%3E&amp;range=TIMES|Open the console>"
    )

    lines = ["public/default/&lt;!channel&gt;", f"{name} lags.", "Add consumers."]
    assert payload["blocks"][1]["text"] == {"type": "plain_text", "text": "\n".join(lines), "emoji": False}
    code = [f"    {line}" for line in lines]
    assert (payload["text"].splitlines(), payload["mrkdwn"]) == (["⚠️ Warning", "", *code, "", link], False)


def test_slack_sections_fit_even_if_names_grow_by_escaping(receiver: Receiver) -> None:
    create(receiver, format="slack")
    for number in range(20):
        start(f"shop/eu-{number}/{'&' * 200}", summary="&" * 1_000)

    send()

    problem, members = list_sections(receiver.payloads[0], "plain_text")
    assert max(len(problem), len(members)) <= 3_000
    assert members.endswith("• and 18 more")


def test_slack_gets_one_message_for_problems_that_start_or_end_together(receiver: Receiver) -> None:
    create(receiver, format="slack")
    for number in range(150):
        start(f"shop/eu-{number}/orders", subject="<!here>")
    start("shop/us/orders", severity="critical")
    start("shop", kind="quota")

    send()
    Problem.objects.filter(namespace__startswith="eu").delete()
    send()

    assert [read_slack_heading(payload) for payload in receiver.payloads] == [
        "Critical: shop/us/orders",
        "Warning: shop",
        "Warning: shop/eu-0/orders and 149 more",
        "Resolved: shop/eu-0/orders and 149 more",
    ]
    _, members = list_sections(receiver.payloads[2], "plain_text")
    assert "• shop/eu-1/orders (&lt;!here&gt;)" in members
    assert members.endswith(f"• and {149 - members.count('• shop')} more")
    assert "<http://testserver/problems?kind=lag" in list_sections(receiver.payloads[2], "mrkdwn")[1]
    assert Rest().json(ROOT)["webhooks"][0]["delivered"] == 302


def test_slack_group_is_retried_whole_and_overtakes_nothing(receiver: Receiver) -> None:
    create(receiver, format="slack")
    receiver.status = 500
    start("a")
    recurring = start("b")
    send()
    recurring.delete()
    send()
    start("b")

    receiver.status = 200
    skip_backoff()
    send()

    headings = [read_slack_heading(payload) for payload in receiver.payloads]
    assert headings == ["Warning: a and 1 more", "Warning: a and 1 more", "Resolved: b", "Warning: b"]


def test_sender_waits_for_a_rate_limit_without_holding_other_webhooks(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = []

    def wait(seconds: int) -> None:
        send()
        waits.append((seconds, len(receiver.requests)))
        limited.status = 200
        skip_backoff()

    monkeypatch.setattr(delivery, "sleep", wait)
    with receive_webhooks() as limited:
        limited.status, limited.headers = 429, {"Retry-After": "3"}
        create(limited, "limited")
        create(receiver)
        start("a")
        start("b")
        send("limited")

    assert waits == [(3, 2)]
    assert list_events(limited) == [("started", "a"), ("started", "a"), ("started", "b")]


@pytest.mark.nightly
def test_endless_rate_limit_is_treated_as_an_outage(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery, "sleep", lambda _: skip_backoff())
    receiver.status, receiver.headers = 429, {"Retry-After": "0"}
    create(receiver)
    start("a")

    send()

    (logged,) = Rest().json(f"{HOOK}/deliveries")["deliveries"]
    assert (logged["state"], logged["attempts"]) == ("pending", MAX_THROTTLED_ATTEMPTS + 1)


def test_retry_after_is_a_number_or_a_date() -> None:
    headers = ["2", "1.5", "Thu, 01 Jan 1970 00:01:02 GMT", "", "soon", "1e999", "-nan"]
    assert [parse_retry_after(header, now_seconds=60) for header in headers] == [2, 2, 2, *[None] * 4]


def test_scope_and_kinds_select_problems(receiver: Receiver) -> None:
    orders, carts, other = "public/default/orders", "public/default/orders2", "publicity/default/orders"
    for path in (orders, other):
        start(path)
    start(carts, kind="quota")
    start("", kind="service")
    for name, body, expected in (
        ("cluster", {}, {orders, carts, other, ""}),
        ("tenant", {"scope": "public"}, {orders, carts}),
        ("namespace", {"scope": "public/default", "kinds": ["quota"]}, {carts}),
        ("topic", {"scope": f"topic://{orders}"}, {orders}),
    ):
        receiver.requests.clear()
        create(receiver, name, **body)
        send(name)
        assert {resource for _, resource in list_events(receiver)} == expected, name


def test_scope_includes_the_full_namespace_and_tenant_around_it(receiver: Receiver) -> None:
    for path in ("public", "public/default", "public/other", "other"):
        start(path, kind="quota")
    create(receiver, scope="public/default/orders")
    send()
    assert {resource for _, resource in list_events(receiver)} == {"public", "public/default"}


def test_failed_start_is_retried_before_its_end(receiver: Receiver) -> None:
    create(receiver)
    receiver.status, receiver.headers = 503, {"Retry-After": "3600"}
    problem = start("a")
    send()
    problem.delete()
    send()
    ended, started = Rest().json(f"{HOOK}/deliveries")["deliveries"]
    assert (ended["attempts"], started["attempts"], started["status"]) == (0, 1, 503)
    assert started["nextAttemptAtMs"] - started["lastAttemptAtMs"] == pytest.approx(3_600_000, abs=1)
    samples = {sample.name: sample.value for metric in webhook_metrics() for sample in metric.samples}
    assert (samples["scalable_webhook_failing"], samples["scalable_webhook_pending"]) == (1, 2)

    receiver.status = 204
    assert Rest().call("POST", f"{HOOK}/test").status_code == 202
    send()
    assert list_events(receiver) == [("started", "a"), ("test", None), ("started", "a"), ("ended", "a")]
    assert [headers["webhook-id"] == started["id"] for _, headers in receiver.requests] == [1, 0, 1, 0]
    (webhook,) = Rest().json(ROOT)["webhooks"]
    assert (webhook["delivered"], webhook["pending"], webhook["lastError"]) == (3, 0, None)


def test_rejected_notification_backs_off_and_is_given_up(receiver: Receiver) -> None:
    create(receiver)
    receiver.status = 400
    start("a")
    waits = []
    for _ in range(MAX_REJECTED_ATTEMPTS):
        skip_backoff()
        send()
        (logged,) = Rest().json(f"{HOOK}/deliveries")["deliveries"]
        if logged["state"] == "pending":
            waits.append(round((logged["nextAttemptAtMs"] - logged["lastAttemptAtMs"]) / 1000))
    assert (waits, logged["state"]) == ([10, 20, 40, 80, 160, 300, 300], "failed")


def test_endless_retry_after_is_cut_to_a_day(receiver: Receiver) -> None:
    create(receiver)
    receiver.status, receiver.headers = 429, {"Retry-After": "9" * 30}
    start("a")

    send()

    (logged,) = Rest().json(f"{HOOK}/deliveries")["deliveries"]
    assert logged["nextAttemptAtMs"] - logged["lastAttemptAtMs"] == pytest.approx(24 * HOUR_MS, abs=1)


@pytest.mark.parametrize("remedy", ["new URL", "test"])
def test_gone_receiver_gets_nothing_until_it_is_replaced(receiver: Receiver, remedy: str) -> None:
    create(receiver)
    receiver.status = 410
    start("refused")
    start("queued")
    send()

    start("later")
    Rest().call("POST", HOOK, {"kinds": ["lag"]})
    skip_backoff()
    send()
    (webhook,) = Rest().json(ROOT)["webhooks"]
    assert (len(receiver.requests), webhook["disabled"]) == (1, True)
    assert "Change the URL" in webhook["lastError"]

    receiver.status = 200
    receiver.requests.clear()
    if remedy == "test":
        Rest().call("POST", f"{HOOK}/test")
    else:
        Rest().call("POST", HOOK, {"url": f"{receiver.url}/new"})
    send()
    send()

    started = sorted(resource for event, resource in list_events(receiver) if event == "started")
    assert started == ["later", "queued", "refused"]
    assert not Rest().json(ROOT)["webhooks"][0]["disabled"]


def test_late_410_of_the_old_url_does_not_disable_the_new_one(receiver: Receiver) -> None:
    with receive_webhooks() as old:
        old.status = 410
        old.responding.clear()
        create(old)
        start("a")
        delivery.announce()
        sender = delivery.start_sending(name="ops")
        wait_until(lambda: old.requests, "the request")

        Rest().call("POST", HOOK, {"url": receiver.url})
        old.responding.set()
        assert sender is not None
        sender.join()

    send()
    assert list_events(receiver) == [("started", "a")]


def test_webhook_catches_up_after_a_mute(receiver: Receiver) -> None:
    create(receiver)
    before = start("before")
    send()
    Rest().call("PUT", f"{HOOK}/mute", {"seconds": 3600})
    before.delete()
    brief, _ = start("brief"), start("lasting")
    Rest().call("POST", f"{HOOK}/test")
    send()
    brief.delete()
    assert list_events(receiver) == [("started", "before"), ("test", None)]
    Webhook.objects.update(muted_until=timezone.now())
    send()
    assert list_events(receiver)[2:] == [("ended", "before"), ("started", "lasting")]


def test_queue_and_log_are_bounded_without_losing_a_problem(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery, "MAX_PENDING", 2)
    monkeypatch.setattr(delivery, "LOG_SIZE", 3)
    create(receiver)
    for name in "abcd":
        start(name)
    start("e", severity="critical")
    delivery.announce()
    delivery.announce()
    assert WebhookDelivery.objects.count() == 2
    for _ in range(3):
        send()
    assert list_events(receiver) == [("started", name) for name in "eabcd"]
    assert WebhookDelivery.objects.count() == 3


def test_slow_receiver_holds_neither_the_task_nor_other_webhooks(receiver: Receiver) -> None:
    with receive_webhooks() as slow:
        slow.responding.clear()
        create(slow, "slow")
        create(receiver)
        start("a")
        start("b")
        delivery.announce()
        send_notifications("slow")
        wait_until(lambda: slow.requests)
        assert delivery.start_sending(name="slow") is None
        send()
        assert (len(receiver.requests), len(slow.requests)) == (2, 1)
        assert Rest().call("DELETE", f"{ROOT}/slow").status_code == 204


def test_stalled_sender_is_replaced_and_fenced(receiver: Receiver) -> None:
    with receive_webhooks() as stalled:
        stalled.responding.clear()
        stalled.status = 500
        create(stalled)
        start("a")
        delivery.announce()
        first = delivery.start_sending(name="ops")
        assert first is not None
        wait_until(lambda: stalled.requests)
        Rest().call("POST", HOOK, {"url": receiver.url})
        Webhook.objects.update(lease_expires_at=timezone.now())
        send()
        stalled.responding.set()
        first.join()
    assert [headers["webhook-id"] for _, headers in receiver.requests] == [
        stalled.requests[0][1]["webhook-id"]
    ]
    assert list(WebhookDelivery.objects.values_list("state", "attempts")) == [("delivered", 1)]


def test_failures_are_explained_without_the_url_or_secret(
    receiver: Receiver, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, settings: Settings
) -> None:
    def fail() -> str:
        Rest().call("POST", f"{HOOK}/test")
        send()
        return str(Rest().json(ROOT)["webhooks"][0]["lastError"])

    caplog.set_level(logging.DEBUG)
    secret = create(receiver)
    receiver.status, receiver.headers = 307, {"Location": receiver.url}
    assert ("status 307" in fail(), len(receiver.requests)) == (True, 1)
    Rest().call("POST", HOOK, {"url": f"http://127.0.0.1:1{SECRET_PATH}"}, Idempotency_Key="k")
    assert "Could not connect" in fail()
    Rest().call("POST", HOOK, {"url": receiver.url})
    receiver.responding.clear()
    monkeypatch.setattr(delivery, "TIMEOUT_SECONDS", 0.05)
    assert "did not respond" in fail()
    old_key, settings.SECRET_KEY = settings.SECRET_KEY, "another key"
    assert "SCALABLE_SECRET_KEY_FALLBACK" in fail()
    settings.SECRET_KEY_FALLBACKS = [old_key]
    call_command("rotate_credentials")
    settings.SECRET_KEY_FALLBACKS = []
    assert "did not respond" in fail()

    refusal = Rest().call("POST", HOOK, {"url": f"ftp://host{SECRET_PATH}"})
    rows = [list(model.objects.values()) for model in (AuditEvent, IdempotentRequest, WebhookDelivery)]
    visible = repr([caplog.text, refusal.json(), Rest().json(ROOT), rows])
    assert "Could not notify webhook ops" in visible
    assert SECRET_PATH not in visible
    assert secret not in visible


def test_bad_settings_change_nothing(receiver: Receiver) -> None:
    create(receiver)
    before = Rest().json(ROOT)
    for name, body, expected in (
        ("ops", {}, (409, "webhook_conflict")),
        ("On Call", {}, (400, "invalid_name")),
        ("new", {"url": "hooks.example"}, (400, "invalid_parameter")),
        ("new", {"scope": "nobody"}, (404, "tenant_not_found")),
        ("new", {"scope": "public/nothing"}, (404, "namespace_not_found")),
        ("new", {"scope": "public//orders"}, (400, "invalid_name")),
        ("new", {"scope": "public", "kinds": ["service"]}, (400, "invalid_parameter")),
        ("new", {"kinds": ["weather"]}, (400, "malformed_body")),
    ):
        assert Rest().error("PUT", f"{ROOT}/{name}", {"url": receiver.url, **body}) == expected, body
    assert Rest().json(ROOT) == before
