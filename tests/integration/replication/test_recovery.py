"""A restore or a recreated topic on either side causes no duplicate and no silent gap."""

import pytest
from django.db import OperationalError

from scalable.client import Admin
from scalable.domain.errors import LeaseLost, Unauthenticated
from scalable.metadata.replication.peers import get_installation
from scalable.services import retention
from scalable.services.access import authorization
from scalable.services.access.authorization import mint_token
from scalable.services.replication import rules
from scalable.services.topics.lifecycle import delete_topic
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.replication import NAMESPACE, TOPIC, Link, Site, by_key
from tests.support.topology import ACTOR


def delete(site: Site) -> None:
    with site:
        delete_topic(name=TOPIC, force=True, actor=ACTOR)


def remove_rule(site: Site) -> None:
    with site:
        rules.remove(scope=NAMESPACE, peer="west", force=True)


def prune(site: Site) -> tuple[int, ...]:
    with site:
        return retention.prune_topic(incarnation=site.topic.incarnation)


def trim(site: Site, before_offset: int) -> None:
    with site:
        get_storage().trim(SegmentKey(site.topic.incarnation, 0), before_offset=before_offset, max_batches=10)


@pytest.mark.sweep(rest="nightly")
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
    monkeypatch.setattr("scalable.replicator.CHECK_SECONDS", 1e-9)
    link.drain()
    assert west.messages() == by_key(kept + (oldest if is_retained else []) + newest)
    assert link.gaps == ({} if is_retained else {"peer_restored": 7})


@pytest.mark.nightly
def test_deleted_peer_topic_stops_the_link_until_it_is_recreated(east: Site, west: Site, link: Link) -> None:
    east.produce(5)
    east.split(0)
    retained = east.produce(20)
    link.drain()
    assert prune(east) == (0,)
    delete(west)
    retained += east.produce(5)
    link.drain()
    link.drain()
    assert link.row.state == "stopped"
    assert "deleted on the peer" in link.row.reason
    west.create_topic(3)
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(retained), {"peer_topic_deleted": 5})


def test_link_that_never_connected_respects_a_later_deletion(east: Site, west: Site, link: Link) -> None:
    west.create_topic()
    delete(west)
    link.drain()
    assert "deleted on the peer" in link.row.reason


@pytest.mark.nightly
def test_rejected_token_stops_the_link_with_the_remedy(
    east: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(**_: object) -> None:
        raise Unauthenticated(problem="the token was revoked")

    east.produce(1)
    monkeypatch.setattr(authorization, "check_revoked", reject)
    link.step()

    assert link.row.state == "stopped"
    assert "the token was revoked. Issue a new token on the peer" in link.row.reason
    assert "Bearer" not in link.row.reason


@pytest.mark.nightly
def test_full_peer_stops_the_link_with_the_remedy(east: Site, west: Site, link: Link) -> None:
    west.create_topic()
    sent = west.produce(5)
    admin = Admin(west.url, mint_token(role="admin"))
    admin.set_quota(TOPIC, storage_bytes=1)
    sent += east.produce(5)
    link.step()
    assert (link.row.state, "If both sides are full" in link.row.reason) == ("stopped", True)
    admin.remove_quota(TOPIC)
    link.drain()
    assert west.messages() == by_key(sent)


def test_recreated_source_topic_starts_new_streams_and_reports_a_gap(
    east: Site, west: Site, link: Link
) -> None:
    sent = east.produce(10)
    link.drain()
    delete(east)
    east.create_topic()
    sent += east.produce(5)
    link.take_over()
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {"topic_recreated": 0})

    delete(east)
    delete(west)
    east.create_topic()
    sent = east.produce(5)
    link.take_over()
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {})


@pytest.mark.nightly
@pytest.mark.parametrize("count", [10, 0])
def test_link_that_is_added_again_continues_and_reports_what_expired(
    east: Site, west: Site, link: Link, count: int
) -> None:
    sent = east.produce(count) if count else []
    link.drain()
    remove_rule(east)
    east.produce(3)
    sent += east.produce(5)
    trim(east, count + 3)
    link = east.replicate_to(west)
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {"dropped": 3})


@pytest.mark.nightly
def test_link_that_is_added_again_reports_the_segments_that_were_pruned_meanwhile(
    east: Site, west: Site
) -> None:
    east.create_topic(2)
    east.produce(20)
    east.split(1)
    assert prune(east) == (1,)  # This precedes the first rule, so it is no gap.
    east.replicate_to(west).drain()
    before = len(east.messages())
    remove_rule(east)
    east.produce(40)
    east.merge(2, 3)
    assert prune(east) == (2, 3)
    link = east.replicate_to(west)
    link.drain()
    assert west.messages() == east.messages()
    assert link.gaps == {"dropped": before + 40 - len(west.messages())}

    remove_rule(east)
    link = east.replicate_to(west)
    link.drain()
    assert link.gaps == {}


@pytest.mark.sweep(rest="nightly")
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
