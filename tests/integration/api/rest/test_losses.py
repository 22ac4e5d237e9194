"""Operators learn what a rollback of the database has lost, and a client can alarm only its own topic."""

from typing import Any

import pytest

from scalable.client import CheckpointConsumer, DatabaseRolledBack
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.timelines import find_lost_ranges
from scalable.metadata.timelines import current_timeline
from scalable.models import Topic
from scalable.node.cluster_metrics import health_metrics
from scalable.services.diagnosis.runs import diagnose
from tests.support.processes import ProcessFactory
from tests.support.rest.client import NAMESPACE, ROOT, Rest
from tests.support.rollback import restart_database

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]

ORDERS, OTHER = f"{NAMESPACE}/orders", f"{ROOT}/acme/shop/other"


@pytest.fixture
def seen(rest: Rest) -> Checkpoint:
    """The end of five messages, of which a failover has kept two."""
    for path in (ORDERS, "/admin/v2/tenants/acme", "/admin/v2/namespaces/acme/shop", OTHER):
        assert rest.call("PUT", path).status_code == 204
    for topic, role, action in (
        (ORDERS, "shop", "produce"),
        (ORDERS, "vera", "lookup"),
        (OTHER, "acme", "admin"),
    ):
        rest.call("POST", f"{topic}/permissions/{role}", [action])
    for count in (2, 3):
        rest.call("POST", f"{ORDERS}/messages", [{"value": "v"}] * count)
    checkpoint = Checkpoint(
        Topic.objects.get(name="orders").pk, {0: 5}, timeline=current_timeline(refresh=True)
    )
    restart_database(kept_messages=2)
    return checkpoint


def claim(role: str, seen: Checkpoint, topic: str = ORDERS, **changes: object) -> Any:
    return Rest(role).call("POST", f"{topic}/verifyCheckpoint", {**seen.to_json(), **changes}).status_code


def list_losses(rest: Rest) -> Any:
    diagnose()
    return rest.json("/admin/v2/scalable-problems?kind=loss")["problems"]


def test_loss_is_reported_once_and_lasts_until_acknowledged(
    rest: Rest, seen: Checkpoint, caplog: pytest.LogCaptureFixture
) -> None:
    assert [claim("shop", seen, positions={"0": end}) for end in (2, 4, 5, 5, 3)] == [204, *[409] * 4]
    assert caplog.text.count("of topic://public/default/orders: at least 0:2 to 0:4") == 1
    (problem,) = list_losses(rest)
    assert problem["details"]["ranges"] == [{"segmentId": 0, "firstOffset": 2, "lastOffset": 4}]
    samples = [sample[:3] for metric in health_metrics() for sample in metric.samples]
    assert ("scalable_problems", {"kind": "loss", "severity": "critical"}, 1) in samples
    assert [each["actor"] for each in rest.json("/admin/v2/audit?action=topic.loss")["events"]] == ["shop"]
    assert list_losses(Rest("acme")) == []

    rest.call("POST", f"{ORDERS}/acknowledgeLoss")
    claim("shop", seen)
    assert list_losses(rest) == []
    # A timeline that began after the backup, and a segment that was created on it.
    claim("shop", seen, timeline=seen.timeline + 1, positions={"1": 7})
    assert "0:2 to 0:4, 1:0 to 1:6" in list_losses(rest)[0]["summary"]


def test_unfounded_claims_raise_no_alarm(rest: Rest, seen: Checkpoint) -> None:
    assert claim("acme", seen) == 403
    assert claim("acme", seen, OTHER, timeline=seen.timeline + 1) == 409  # It names the other's incarnation.
    assert claim("vera", seen) == 409
    assert [claim("shop", seen, timeline=each) for each in (1, current_timeline(), 2**62)] == [409, 204, 409]
    assert list_losses(rest) == []
    malformed_or_pruned = {"offset:x": 9, "offset:01": 9, "offset:0": 9}
    assert find_lost_ranges(malformed_or_pruned, kept={"segments": 1}) == []


@pytest.mark.slow
def test_consumer_that_starts_from_a_lost_checkpoint_reports_it(
    rest: Rest, seen: Checkpoint, processes: ProcessFactory
) -> None:
    node = processes.node()
    with (
        pytest.raises(DatabaseRolledBack),
        CheckpointConsumer(node.url, "orders", node.admin_token, group="new", initial_position=seen),
    ):
        pass
    assert len(list_losses(rest)) == 1
