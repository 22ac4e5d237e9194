"""Replicators share the links and take over from each other."""

import signal

import pytest

from scalable.metadata.replication import links
from scalable.services.versions import list_incompatible_processes
from tests.support.replication import Site, by_key
from tests.support.topology import make_topic
from tests.support.waiting import wait_until


@pytest.mark.nightly
def test_links_are_shared_evenly_and_then_stay(east: Site, west: Site) -> None:
    east.replicate_to(west)

    def poll(owners: str) -> list[set[links.LinkLease]]:
        return [set(links.acquire_leases(owner, lease_seconds=3600)) for owner in owners]

    with east:
        for number in range(7):
            make_topic(f"topic-{number}")
        poll("abc" * 2)
        shares = poll("abc")
        assert sorted(map(len, shares)) == [2, 2, 3]
        assert poll("abc") == shares
        links.release_leases("a")
        poll("bc")
        assert sorted(map(len, poll("bc"))) == [3, 4]
        assert "replicator b (unknown version)" in list_incompatible_processes()


@pytest.mark.slow
def test_replicator_takes_over_from_a_paused_or_killed_one(east: Site, west: Site) -> None:
    settings = {"SCALABLE_REPLICATION_LEASE_SECONDS": "1", "SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS": "2000"}
    first = east.processes.replicator(**settings)
    west.url = west.processes.node().url
    east.create_topic(2)
    west.create_topic(3)
    link, sent = east.replicate_to(west), []

    def replicate_more() -> None:
        sent.extend(east.produce(100))
        wait_until(lambda: len(west.messages()) >= len(sent))

    replicate_more()
    first.send_signal(signal.SIGSTOP)
    second = east.processes.replicator(**settings)
    east.split(0)
    replicate_more()
    first.send_signal(signal.SIGCONT)
    replicate_more()
    second.kill_group()
    replicate_more()
    wait_until(lambda: f"-{first.pid}-" in link.row.owner)
    with east:
        assert list_incompatible_processes() == []
    first.send_signal(signal.SIGTERM)
    assert first.wait(60) == 0
    assert (west.messages(), link.gaps, link.row.owner) == (by_key(sent), {}, "")
