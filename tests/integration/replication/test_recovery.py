"""A restore or a recreated topic on either side causes no duplicate and no silent gap."""

import pytest
from django.db import OperationalError

from scalable.domain.errors import LeaseLost
from scalable.metadata.peers.installation import get_installation
from scalable.services import retention
from scalable.services.peers import rules
from scalable.services.topics.lifecycle import delete_topic
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from tests.support.replication import NAMESPACE, TOPIC, Link, Site, by_key
from tests.support.topology import ACTOR


def delete(site: Site) -> None:
    with site:
        delete_topic(name=TOPIC, force=True, actor=ACTOR)


def trim(site: Site, before_offset: int) -> None:
    with site:
        get_storage().trim(SegmentKey(site.topic.incarnation, 0), before_offset=before_offset, max_batches=10)


@pytest.mark.parametrize("is_retained", [True, False])
def test_idle_link_refills_a_restored_peer(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch, is_retained: bool
) -> None:
    kept = east.produce(10)
    link.drain()
    west.back_up()
    oldest, newest = east.produce(7), east.produce(20)
    east.split(0)
    newest += east.produce(20)
    link.drain()
    trim(east, 10 if is_retained else 17)
    west.restore()
    monkeypatch.setattr("scalable.replicator.link.CHECK_SECONDS", 1e-9)
    link.drain()
    assert west.messages() == by_key(kept + (oldest if is_retained else []) + newest)
    assert link.gaps == ({} if is_retained else {"peer_restored": 7})


def test_deleted_peer_topic_stops_the_link_until_it_is_recreated(east: Site, west: Site, link: Link) -> None:
    east.produce(5)
    east.split(0)
    retained = east.produce(20)
    link.drain()
    with east:
        assert retention.prune_topic(incarnation=east.topic.incarnation) == (0,)
    delete(west)
    retained += east.produce(5)
    link.drain()
    link.drain()
    assert link.row.state == "stopped"
    assert "deleted on the peer" in link.row.reason
    west.create_topic(3)
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(retained), {"peer_topic_deleted": 0})


def test_recreated_source_topic_starts_new_streams(east: Site, west: Site, link: Link) -> None:
    sent = east.produce(10)
    link.drain()
    delete(east)
    east.create_topic()
    sent += east.produce(5)
    link.take_over()
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {})


def test_link_that_is_added_again_continues_and_reports_what_expired(
    east: Site, west: Site, link: Link
) -> None:
    sent = east.produce(10)
    link.drain()
    with east:
        rules.remove(scope=NAMESPACE, peer="west")
    east.produce(3)
    sent += east.produce(5)
    trim(east, 13)
    link = east.replicate_to(west)
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {"dropped": 3})


@pytest.mark.parametrize("lost", ["messages", "split", "topic"])
def test_restored_source_takes_a_new_id_and_sends_reused_offsets(east: Site, west: Site, lost: str) -> None:
    link, sent = east.replicate_to(west), []
    if lost != "topic":
        east.create_topic()
        sent += east.produce(10)  # The backup has these as a backlog.
    east.back_up()
    if lost == "topic":
        east.create_topic()
    with east:
        before = get_installation()
        link.drain()
        east.restart()
        if lost == "split":
            east.split(0)
        sent += east.produce(10)
        link.take_over()
        link.drain()
        assert (get_installation(), link.gaps) == (before, {})

        east.restore()
        if lost == "topic":
            east.create_topic()
        sent += east.produce(30)  # The log is longer again than what the peer has.
        east.split(0)
        sent += east.produce(30)
        with pytest.raises(OperationalError, match="timeline"):
            link.step()
        link.take_over()
        with pytest.raises(LeaseLost):
            link.step()
        link.take_over()
        link.drain()
        assert get_installation().installation_id != before.installation_id
    assert (west.messages(), link.gaps) == (by_key(sent), {"restored": 0})
