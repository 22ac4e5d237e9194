"""A quiet topic raises a problem, and problems say whom to call and about which installation."""

from datetime import timedelta

import pytest
from django.db.models import F
from django.test import Client

from scalable.domain.access import Permission, Scope
from scalable.domain.contacts import to_link
from scalable.domain.webhooks import build_payload
from scalable.metadata.clock import database_now
from scalable.models import Problem, ReplicationSource, Topic, TopicWriter
from scalable.services.access import grants
from scalable.services.dependents import writes
from scalable.services.diagnosis import runs
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.changes import apply, change
from tests.support.rest.client import NAMESPACE, Rest

RUNBOOK = "https://wiki.example/orders?a=1&b=2"


def create(rest, name, **properties):
    assert rest.call("PUT", f"{NAMESPACE}/{name}").status_code < 300
    assert rest.call("PUT", f"{NAMESPACE}/{name}/properties", properties).status_code < 300
    Topic.objects.filter(name=name).update(created_at=database_now() - timedelta(days=40))
    return Topic.objects.get(name=name)


def record_write(topic, role, *, minutes_ago, permission=Permission.PRODUCE):
    written_at = database_now() - timedelta(minutes=minutes_ago)
    TopicWriter.objects.create(
        topic=topic, role=role, roles=[role], permission=permission, last_write_at=written_at
    )


def find_idle(rest):
    """Diagnose twice, a minute apart, and return the idle problems by the name of their topic."""
    runs.diagnose()
    Problem.objects.update(found_at_ms=F("found_at_ms") - 60_000)
    runs.diagnose()
    problems = rest.json(f"{PROBLEMS}?kind=idle")["problems"]
    return {problem["topic"].rpartition("/")[2]: problem for problem in problems}


@pytest.mark.core
def test_quiet_topic_names_its_last_writers_until_it_gets_a_message(rest):
    orders = create(rest, "orders")
    for role, minutes_ago in {"shop": 20, "till": 25, "backfill": 600}.items():
        record_write(orders, role, minutes_ago=minutes_ago)
    assert find_idle(rest) == {}

    apply(change("", "idleThreshold", "10 minutes"))
    runs.diagnose()
    assert rest.json(f"{PROBLEMS}?kind=idle")["problems"] == []  # A later write may not be recorded yet.
    assert find_idle(rest)["orders"]["summary"] == (
        "The topic has received no message for at least 19 minutes. Its last writers were shop, till."
    )

    rest.call("POST", f"{NAMESPACE}/orders/messages", [{"value": "v"}])
    writes.store()
    assert find_idle(rest) == {}


def test_topics_that_are_meant_to_be_quiet_are_exempt(rest):
    names = ["paused", "writer-paused", "other-paused", "standby", "failed-over", "off", "unused", "a-b-DLQ"]
    topics = {name: create(rest, name) for name in names}
    create(rest, "failures", **{"dead-letter-topic": "true"})
    rest.call("PUT", f"{NAMESPACE}/new")
    apply(change("", "idleThreshold", "10 minutes"), change("off", "idleThreshold", "off"))

    for name, role in {"paused": "*", "writer-paused": "shop", "other-paused": "backfill"}.items():
        record_write(topics[name], "shop", minutes_ago=20)
        response = rest.call("POST", f"{NAMESPACE}/{name}/pauseWrites", {"roles": [role]})
        assert response.status_code < 300, response.content

    for name, (local_minutes, peer_minutes) in {"standby": (600, 20), "failed-over": (20, 600)}.items():
        ReplicationSource.objects.create(topic=topics[name], lineage_id="east", version="1")
        record_write(topics[name], "shop", minutes_ago=local_minutes)
        record_write(topics[name], "east", minutes_ago=peer_minutes, permission=Permission.REPLICATE)

    problems = find_idle(rest)
    assert set(problems) == {"other-paused", "failed-over", "unused"}
    assert "at least 30 days. No role has written" in problems["unused"]["summary"]


def test_problem_has_the_contact_of_its_topic_or_of_a_dead_letter_topics_source(rest, monkeypatch):
    create(rest, "orders", owner="Shop\nteam", runbook=RUNBOOK)
    create(rest, "orders-eu", owner="Europe")
    rest.call("PUT", f"{NAMESPACE}/orders/subscriptions/eu-billing")
    create(rest, "orders-eu-billing-DLQ")
    create(rest, "orders-deleted-DLQ", runbook="Call Ada")
    create(rest, "orders-eu-ambiguous-DLQ")

    def read_contacts():
        names = Topic.objects.filter(name__startswith="orders").values_list("name", flat=True)
        Runs(monkeypatch).find(*(finding(f"public/default/{name}") for name in names))
        problems = rest.json(f"{PROBLEMS}?kind=lag")["problems"]
        return {row["topic"].rpartition("/")[2]: (row["owner"], row["runbook"]) for row in problems}

    assert read_contacts() == {
        "orders": ("Shop team", RUNBOOK),
        "orders-eu": ("Europe", None),
        "orders-eu-billing-DLQ": ("Shop team", RUNBOOK),
        "orders-deleted-DLQ": ("Shop team", "Call Ada"),
        "orders-eu-ambiguous-DLQ": (None, None),
    }
    properties = f"{NAMESPACE}/orders-eu-billing-DLQ/properties"
    assert rest.json(properties) == {}
    assert rest.json(f"{properties}?inherited=true") == {"owner": "Shop team", "runbook": RUNBOOK}

    rest.call("PUT", f"{NAMESPACE}/orders/properties", {"owner": "Payments"})
    assert read_contacts()["orders-eu-billing-DLQ"] == ("Payments", None)


def test_dead_letter_topic_of_any_name_has_the_contact_of_its_only_source(rest):
    create(rest, "orders", owner="Shop")
    create(rest, "refunds", owner="Payments")
    create(rest, "failures", **{"dead-letter-topic": "true"})
    create(rest, "archive")
    for role, actions in {"worker": ["produce", "consume"], "writer": ["produce"]}.items():
        grants.grant(scope=Scope("public"), role=role, actions=actions, actor="test")

    def fail(role, source, target="failures"):
        letter = {"value": "v", "properties": {"original-topic": f"topic://public/default/{source}"}}
        assert Rest(role).call("POST", f"{NAMESPACE}/{target}/messages", [letter]).status_code == 200
        return rest.json(f"{NAMESPACE}/{target}/properties?inherited=true").get("owner")

    assert fail("writer", "refunds") is None
    assert fail("worker", "orders", "archive") is None
    assert fail("worker", "orders") == fail("worker", "orders") == "Shop"
    assert fail("worker", "refunds") is None
    assert fail("worker", "orders") is None


@pytest.mark.parametrize(
    ("text", "link"),
    [
        (RUNBOOK, RUNBOOK),
        ("https://a.example/x|Click><!channel>", "https://a.example/x%7CClick%3E%3C!channel%3E"),
        ("javascript:alert(1)", None),
        ("see https://a.example", None),
    ],
)
def test_only_web_addresses_become_links(text, link):
    assert to_link(text) == link


def test_notification_names_the_installation_and_each_owner():
    problem = finding_json("orders", owner="<!channel>", runbook=RUNBOOK)
    problems = [problem, finding_json("refunds", owner="Payments")]
    options = {"at_ms": 1, "console_url": "https://console.example", "installation": "Production"}

    data = build_payload("json", "problem.started", [problem], **options)["data"]
    assert (data["installation"], data["owner"]) == ("Production", "<!channel>")

    blocks = build_payload("slack", "problem.started", problems, **options)["blocks"]
    heading, first, others, footer = (block["text"]["text"] for block in blocks)
    assert "Production" in heading
    assert "Owner: &lt;!channel&gt;" in first
    assert "a/b/refunds · Owner: Payments" in others
    assert footer.endswith("Runbook: <https://wiki.example/orders?a=1&amp;b=2>")


def finding_json(name, **contact):
    path = f"a/b/{name}"
    texts = {"kind": "idle", "severity": "warning", "summary": "It is quiet.", "fix": "Check it."}
    return {"resource": path, "topic": path, "subscription": None, "startedAtMs": 1, **texts, **contact}


def test_login_page_names_the_installation(rest, settings):
    assert b'class="installation"' not in Client().get("/login").content

    settings.SCALABLE_INSTALLATION_NAME = "R&D"
    page = Client().get("/login").content.decode()
    assert "<title>[R&amp;D] Log in" in page
    assert ">R&amp;D</span>" in page
