"""The read-only topic pages of the Django admin site, and their actions."""

from uuid import uuid4

import pytest
from django.contrib.messages import get_messages
from django.db.models import Model
from django.test import Client
from django.utils import timezone
from pytest_django.fixtures import Settings

from scalable.domain.names import TopicName
from scalable.models.audit import AuditEvent
from scalable.models.controller import Node
from scalable.models.operations import Operation
from scalable.models.subscriptions import ConsumerRegistration, Subscription
from scalable.models.topics import Segment, Topic
from scalable.services.operations.requests import request_split
from scalable.services.topics.lifecycle import create_topic

pytestmark = pytest.mark.core

ORDERS = TopicName("public", "default", "orders")
MARKUP = "<img x-init=alert(1)>"


@pytest.fixture
def segments(db: None) -> list[Segment]:
    create_topic(name=ORDERS, initial_segments=2, properties={MARKUP: MARKUP}, actor="test")
    return list(Segment.objects.filter(topic__name="orders").order_by("segment_id"))


def list_url(row: Model) -> str:
    return f"/manage/scalable/{row._meta.model_name}/"


def act(client: Client, action: str, *rows: Model) -> str:
    response = client.post(
        list_url(rows[0]), {"action": action, "_selected_action": [row.pk for row in rows]}
    )
    return " ".join(map(str, get_messages(response.wsgi_request)))


@pytest.mark.slow
def test_pages_are_searchable_read_only_and_escaped(admin_client: Client, segments: list[Segment]) -> None:
    topic, now = Topic.objects.get(name="orders"), timezone.now()
    request_split(name=ORDERS, segment_id=0, actor=MARKUP, reason=MARKUP)
    subscription = Subscription.objects.create(topic=topic, name=MARKUP, type="STREAM", created_at=now)
    consumer = ConsumerRegistration.objects.create(subscription=subscription, name=MARKUP, created_at=now)
    node = Node.objects.create(id=uuid4(), url="http://node-a", started_at=now, heartbeat_at=now)
    for row in (topic, segments[0], subscription, consumer, Operation.objects.get(), node):
        url = list_url(row)
        found = admin_client.get(url, {"q": "node-a" if row is node else str(ORDERS)})
        assert row in found.context["cl"].result_list
        assert not admin_client.get(url, {"q": "missing"}).context["cl"].result_list
        details = admin_client.get(f"{url}{row.pk}/change/")
        assert details.status_code == 200
        assert MARKUP not in found.text + details.text
        for view in ("change", "delete"):
            assert admin_client.post(f"{url}{row.pk}/{view}/", {"post": "yes"}).status_code == 403


def test_split_abort_and_retry(admin_client: Client, segments: list[Segment]) -> None:
    request_split(name=ORDERS, segment_id=1, boundaries=[40_000], actor="test")
    assert "Split requested for 1 of 2" in act(admin_client, "split", *segments)
    assert AuditEvent.objects.filter(action="operation.split", outcome="segment_claimed").exists()
    operation = Operation.objects.get(actor="user:admin")
    act(admin_client, "abort", operation)
    assert AuditEvent.objects.filter(action="operation.abort", actor="user:admin", outcome="done").exists()
    act(admin_client, "retry", operation)
    assert Operation.objects.filter(reason=f"retry of {operation.pk}", outcome=None).exists()
    invalid = {"action": "abort", "_selected_action": ["1"]}
    assert admin_client.post(list_url(operation), invalid).status_code == 400


@pytest.mark.parametrize(
    ("name", "value"), [("SCALABLE_READ_ONLY", True), ("SCALABLE_TOPICS_ENABLED", False)]
)
def test_settings_disable_actions(
    admin_client: Client, segments: list[Segment], settings: Settings, name: str, value: bool
) -> None:
    setattr(settings, name, value)
    act(admin_client, "split", *segments)
    assert not Operation.objects.exists()


def test_selection_is_bounded(
    admin_client: Client, segments: list[Segment], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.admin.topics.MAX_SELECTED_ROWS", 1)
    assert "Select at most 1" in act(admin_client, "split", *segments)
    assert not Operation.objects.exists()
