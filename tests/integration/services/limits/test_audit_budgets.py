"""What one tenant can write to the audit log."""

import time

import pytest

from scalable.domain.access import Scope
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import limits as limit_metadata
from scalable.models import AuditEvent, Subscription
from scalable.services import audit, limits
from scalable.services.access import grants
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import subscribe
from tests.support.topology import ACTOR, make_topic

pytestmark = pytest.mark.django_db(transaction=True)
ORDERS = f"{NAMESPACE}/orders"


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time at which budgets refill. It stands still unless a test changes it."""
    now = [time.monotonic()]
    monkeypatch.setattr(audit, "monotonic", lambda: now[0])
    return now


def make_admin(role: str) -> Rest:
    grants.grant(scope=Scope("public", "default"), role=role, actions=["admin"], actor="admin")
    return Rest(role)


def change_until_refused(rest: Rest, *, size_bytes: int = 1_000) -> int:
    """Return how many changes succeeded."""
    for number in range(100):
        value = {"note": f"{number:02}".ljust(size_bytes, "x")}
        response = rest.call("PUT", f"{ORDERS}/properties", value)
        if response.status_code != 204:
            assert (response.status_code, response.json()["fields"]["limit_name"]) == (
                429,
                "auditBytesPerDay",
            )
            assert int(response["Retry-After"]) > 0
            return number
    raise AssertionError("Every change was accepted.")


def test_change_is_refused_rather_than_left_unrecorded(clock: list[float]) -> None:
    make_topic("orders")
    limits.set_limits(tenant="public", changes={"auditBytesPerDay": 20_000})
    limits.set_limits(tenant="public", namespace="default", changes={"auditBytesPerDay": 20_000})
    limit_metadata.cache.refresh()
    noisy, quiet, third = map(make_admin, ["noisy", "quiet", "third"])
    accepted = change_until_refused(noisy)
    events = AuditEvent.objects.filter(action="topic.properties")
    assert 0 < accepted == events.count() < 10
    assert events.latest("id").after == noisy.json(f"{ORDERS}/properties")

    assert change_until_refused(quiet) > 0, "One role gets only half."
    assert change_until_refused(third) == 0
    assert third.call("DELETE", "/admin/v2/namespaces/public/default/permissions/noisy").status_code == 204
    assert Rest().call("PUT", f"{ORDERS}/properties", {}).status_code == 204

    key = {"Idempotency_Key": "once"}
    assert third.error("PUT", f"{ORDERS}/properties", {}, **key) == (429, "throttled")
    clock[0] += audit.DAY_SECONDS
    assert third.call("PUT", f"{ORDERS}/properties", {}, **key).status_code == 204


def test_dead_letter_topic_is_created_once_the_budget_has_room(clock: list[float]) -> None:
    """This change has two events, and the budget has room for less than one."""
    subscribe(make_topic("orders"), "jobs", kind=SubscriptionType.QUEUE)
    Subscription.objects.update(roles=["worker"])
    limits.set_limits(tenant="public", changes={"auditBytesPerDay": 20_000})
    limit_metadata.cache.refresh()
    worker, path = make_admin("worker"), f"{ORDERS}/subscriptions/jobs/deadLetterTopic"
    change_until_refused(worker)
    refused = worker.call("PUT", path)
    assert refused.status_code == 429
    clock[0] += int(refused["Retry-After"]) + 1
    assert worker.call("PUT", path).status_code == 204
    assert worker.error("PUT", f"{ORDERS}/properties", {}) == (429, "throttled")


def test_storage_quota_lowers_the_default_budget() -> None:
    make_topic("orders")
    Rest().call("POST", "/admin/v2/namespaces/public/default/quota", {"totalStorageBytes": 2**20})
    limit_metadata.cache.refresh()
    rest = make_admin("noisy")
    huge = {str(number): "x" * 4_000 for number in range(100)}
    assert rest.error("PUT", f"{ORDERS}/properties", huge) == (412, "limit_exceeded")
    assert change_until_refused(rest, size_bytes=4_000) * 8_000 < 2**19


def test_denials_beyond_the_budget_are_counted(clock: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "DENIALS_PER_HOUR", 3)
    for role in ["noisy"] * 10 + ["quiet"]:
        assert Rest(role).error("PUT", ORDERS) == (403, "forbidden")
    clock[0] += 3_600
    Rest("noisy").call("PUT", ORDERS)
    events = AuditEvent.objects.exclude(actor=ACTOR).order_by("id").values_list("actor", "after")
    assert list(events) == [*[("noisy", None)] * 4, ("quiet", None), ("noisy", {"omittedDenials": 6})]
