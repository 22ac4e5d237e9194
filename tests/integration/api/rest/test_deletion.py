"""A waiting deletion applies only to the incarnation that it was requested for."""

import pytest

from scalable.domain.names import TopicName
from scalable.node.notifier import Notifier
from scalable.services.topics import lifecycle as topics
from tests.support.rest.client import NAMESPACE, Rest

NAME = TopicName("public", "default", "recreated")
PATH = f"{NAMESPACE}/recreated"


@pytest.mark.parametrize("recreated", [True, False])
def test_waiting_deletion_spares_recreated_topic(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, recreated: bool
) -> None:
    rest.call("PUT", PATH)
    assert rest.call("POST", f"{PATH}/split/0", Prefer="respond-async").status_code == 202

    def meanwhile(*_: object, **__: object) -> None:
        topics.delete_topic(name=NAME, force=True, actor="somebody else")
        if recreated:
            topics.create_topic(name=NAME, actor="somebody else")

    monkeypatch.setattr(Notifier, "wait_blocking", meanwhile)
    code = "topic_deleted" if recreated else "topic_not_found"
    assert rest.error("DELETE", PATH) == (404, code)
    assert rest.call("GET", PATH).status_code == (200 if recreated else 404)
