"""A pause of writes on a peer holds the replication back, and loses nothing."""

import pytest

from scalable.domain.access import Subject
from scalable.services import write_pauses
from tests.support.replication import PEER_ROLE, TOPIC, Link, Site, by_key


@pytest.mark.nightly
@pytest.mark.parametrize("role", ["*", PEER_ROLE])
def test_link_names_the_pause_and_catches_up_after_it(east: Site, west: Site, link: Link, role: str) -> None:
    sent = east.produce(3)
    link.drain()
    with west:
        write_pauses.pause(name=TOPIC, roles=[role], until_ms=None, reason="Repair", subject=Subject("ops"))

    later = east.produce(3)
    link.drain()
    assert west.messages() == by_key(sent)
    assert "are paused" in link.row.reason
    assert "Repair" in link.row.reason

    with west:
        write_pauses.resume(name=TOPIC, roles=None)
    link.drain()
    assert west.messages() == by_key(sent + later)
