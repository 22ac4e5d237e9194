"""Leader election, failover and fencing by term."""

import uuid

import pytest
from pytest_django import Settings

from scalable.domain.errors import NoLeader, TermSuperseded, TopicNotFound
from scalable.metadata.clock import seconds_from_now
from scalable.models import ConsumerRegistration, Node
from scalable.services.controller import sessions as controller
from tests.support.locks import race
from tests.support.services.consumer_group import URL, Group, elect_leader, new_node
from tests.support.topology import make_topic, topic_name

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def test_all_nodes_learn_of_the_same_leader() -> None:
    topic, first, second = make_topic(), new_node(), new_node()
    mine = controller.acquire_leadership(name=topic.name, node_id=first)
    theirs = controller.acquire_leadership(name=topic.name, node_id=second)
    assert (mine.is_local, mine.term, mine.url) == (True, 1, URL)
    assert (theirs.is_local, theirs.term, theirs.url) == (False, 1, URL)
    assert controller.acquire_leadership(name=topic.name, node_id=first) == mine


def test_failover_increments_the_term(settings: Settings) -> None:
    topic, first, second = make_topic(), new_node(), new_node()
    controller.acquire_leadership(name=topic.name, node_id=first)
    expire_heartbeat(first, settings)
    taken = controller.acquire_leadership(name=topic.name, node_id=second)
    assert (taken.is_local, taken.term) == (True, 2)
    controller.heartbeat_node(node_id=first, url=URL)
    assert not controller.acquire_leadership(name=topic.name, node_id=first).is_local


def test_stopping_node_releases_leases_immediately() -> None:
    topic, first, second = make_topic(), new_node(), new_node()
    controller.acquire_leadership(name=topic.name, node_id=first)
    controller.remove_node(node_id=first)
    assert controller.acquire_leadership(name=topic.name, node_id=second).term == 2


def test_restarted_node_takes_over_immediately() -> None:
    topic, former, present = make_topic(), new_node(), uuid.uuid4()
    controller.acquire_leadership(name=topic.name, node_id=former)
    controller.register_node(node_id=present, url=URL)
    taken = controller.acquire_leadership(name=topic.name, node_id=present)
    assert (taken.is_local, taken.term) == (True, 2)


def test_a_superseded_leader_changes_nothing(settings: Settings) -> None:
    topic = make_topic()
    group = Group(topic)
    group.join("a")
    expire_heartbeat(group.leader.node_id, settings)
    elect_leader(topic)
    with pytest.raises(TermSuperseded):
        group.join("b")
    with pytest.raises(TermSuperseded):
        group.leave("a")
    with pytest.raises(TermSuperseded):
        group.view("a")
    assert list(ConsumerRegistration.objects.values_list("name", flat=True)) == ["a"]


def test_old_term_stays_superseded_when_its_node_leads_again(settings: Settings) -> None:
    topic, node_id = make_topic(), new_node()
    old_term = Group(topic, node_id=node_id)

    expire_heartbeat(node_id, settings)
    controller.remove_node(node_id=elect_leader(topic).node_id)
    controller.heartbeat_node(node_id=node_id, url=URL)
    new_term = Group(topic, node_id=node_id)
    new_term.join("a")

    with pytest.raises(TermSuperseded):
        old_term.leave("a")
    assert new_term.owned("a")


@pytest.mark.django_db(transaction=True)
def test_write_during_a_takeover_waits_and_is_refused(settings: Settings) -> None:
    group = Group(make_topic())
    group.join("a")
    subscription_id = group.subscription_id
    expire_heartbeat(group.leader.node_id, settings)

    def remove_as_old_leader() -> None:
        controller.remove_consumers(leader=group.leader, subscription_id=subscription_id, consumers=["a"])

    assert race(lambda: elect_leader(group.topic), remove_as_old_leader) == "term_superseded"
    assert ConsumerRegistration.objects.filter(name="a").exists()


def test_unregistered_node_cannot_lead() -> None:
    topic, node_id = make_topic(), new_node()
    controller.remove_node(node_id=node_id)
    with pytest.raises(NoLeader):
        controller.acquire_leadership(name=topic.name, node_id=node_id)


def test_unknown_topic_has_no_leader() -> None:
    with pytest.raises(TopicNotFound):
        controller.acquire_leadership(name=topic_name("none"), node_id=new_node())


def test_only_topics_with_consumers_are_orphaned(settings: Settings) -> None:
    consumed, idle = make_topic("lonely"), make_topic("idle")
    group = Group(consumed)
    group.join("a")
    expire_heartbeat(group.leader.node_id, settings)
    expire_heartbeat(elect_leader(idle).node_id, settings)
    assert controller.orphaned_topics(node_id=new_node(), attended=()) == [consumed.name]


def expire_heartbeat(node_id: uuid.UUID, settings: Settings) -> None:
    silent = seconds_from_now(-1.5 * settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    Node.objects.filter(pk=node_id).update(heartbeat_at=silent)
