"""A subscription that moves between two installations skips nothing and repeats nothing that was reported."""

from collections import Counter
from functools import partial
from typing import Any

import httpx
import pytest
from django.db import connection

from scalable import replicator
from scalable.client import Checkpoint
from scalable.domain.errors import ChangeHarmful
from scalable.domain.replication import MAX_RANGES, Coverage
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.replication import progress as progress_metadata
from scalable.node import delivery
from scalable.node.cluster_metrics import replicated_subscription_metrics
from scalable.services import quotas, retention
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.replication import progress, rules, subscriptions
from scalable.services.replication.progress import DeliveryFilter, read_timelines
from scalable.services.segments import skip_corrupt_batch
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.cursors import AtPositions
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.utils.budget import Budget
from scalable.wire.records.batch import Record, decode_batch
from tests.support.growth import count_work
from tests.support.replicated_subscriptions import (
    admin,
    backlog,
    consume,
    positions,
    record,
    run,
    subscribe,
    unacknowledged,
)
from tests.support.replication import NAMESPACE, TOPIC, Link, Message, Site, by_key
from tests.support.rest.client import NAMESPACE as REST_NAMESPACE
from tests.support.rest.client import Rest
from tests.support.services.aged_topics import acknowledge, set_retention
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.services.subscriptions import divide
from tests.support.services.transactional_writes import abort, commit
from tests.support.services.transactions import begin, hold_first_message, write
from tests.support.topology import append
from tools.old_topic import add_history


@pytest.fixture(autouse=True)
def exchange_in_every_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "EXCHANGE_SECONDS", 0)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "options", [{}, {"exclusive": True}, {"kind": "QUEUE"}], ids=["stream", "exclusive", "queue"]
)
def test_failover_and_failback_over_one_link(
    east: Site, west: Site, link: Link, options: dict[str, Any]
) -> None:
    west.create_topic(segments=3)
    subscribe(east, **options)
    sent = east.produce(100)
    link.step()
    assert (record(west).type, record(west).exclusive) == (record(east).type, record(east).exclusive)
    east.split(0)
    west.merge(0, 1)
    sent += east.produce(60)
    consume(east, {0: 30})
    run(link)
    assert unacknowledged(west) == by_key(sent[30:])
    assert backlog(west) == 130

    consume(west, {2: positions(west)[2] + 5})
    run(link, steps=1)
    assert unacknowledged(east) == unacknowledged(west)
    assert len(unacknowledged(east)) == 125

    consume(west)
    with west:  # Retention deletes the batches before the next exchange.
        set_retention(west.topic, 0)
        retention.prune_topic(incarnation=west.topic.incarnation)
        retention.trim_topic(incarnation=west.topic.incarnation)
    assert not west.batches()
    run(link, steps=2)
    assert backlog(east) == 0


@pytest.mark.nightly
def test_slow_stream_does_not_cause_repeats_of_the_others(east: Site, west: Site, link: Link) -> None:
    west.create_topic()
    subscribe(east)
    only_west = west.produce(3)
    east.produce(50)
    consume(east)
    run(link)
    assert (backlog(west), unacknowledged(west)) == (53, by_key(only_west))

    run(back := west.replicate_to(east))
    assert unacknowledged(east) == by_key(only_west)
    consume(east)
    with east:
        set_retention(east.topic, 0)
        retention.trim_topic(incarnation=east.topic.incarnation)
    run(back)
    assert backlog(west) == 0


@pytest.mark.nightly
def test_copied_position_includes_what_the_peer_has_acknowledged(east: Site, west: Site, link: Link) -> None:
    west.create_topic()
    subscribe(east)
    west.produce(3)
    east.produce(50)
    consume(east)
    run(link)

    admin(west).create_subscription(TOPIC, "green", position_of="s")
    assert (backlog(west), admin(west).get_subscription(TOPIC, "green")["msgBacklog"]) == (53, 3)


@pytest.mark.nightly
def test_filter_ends_a_page_when_its_budget_is_spent(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    west.create_topic()
    subscribe(east)
    west.produce(1)
    east.produce(4)
    east.produce(4)
    consume(east, {0: 2})
    run(link)
    monkeypatch.setattr(delivery, "Budget", partial(Budget, batches=1))
    stages = delivery.DeliveryStages(TOPIC, west.topic.incarnation, record(west))
    with west:
        page = stages.serve_request(0, 0, max_bytes=2**20, max_batches=9)
    assert ([(each.base_offset, each.count) for each in page.batches], page.next_offset) == (
        [(0, 1), (3, 2)],
        5,
    )


@pytest.mark.essential
def test_progress_applies_to_later_messages_without_the_peer(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    sent = east.produce(20)
    consume(east, {0: 15})
    link.step()
    assert (backlog(west), unacknowledged(west)) == (20, by_key(sent[15:]))
    with west:
        subscriptions.sweep(seconds=60)
    assert backlog(west) == 5


@pytest.mark.nightly
def test_keyless_and_aborted_messages_do_not_stall_failback(east: Site, west: Site, link: Link) -> None:
    west.create_topic(segments=4)
    subscribe(east)
    with east:
        for end in (commit, abort, commit):
            append(east.topic, 0, "keyless")
            write(transaction_id := begin(), east.topic)
            end(transaction_id)
    run(link)
    assert backlog(east) == backlog(west) == 5
    consume(west)
    run(link, steps=2)
    assert backlog(east) == 0


@pytest.mark.nightly
def test_evicted_messages_count_only_if_their_key_range_had_acknowledged_them(
    east: Site, west: Site, link: Link
) -> None:
    subscribe(east)
    sent = east.produce(20)
    with east:
        divide(east.topic)
    run(link)
    with east:
        acknowledge(east.topic, 20, hashes=(0, 0x7FFF))
    admin(east).set_quota(TOPIC, storage_bytes=1, action="drop_oldest")
    with east:
        quotas.enforce_size(east.topic.incarnation)
    assert positions(east) == {0: 20}
    run(link)
    assert unacknowledged(west) == by_key([each for each in sent if message_hash(each.key, 0) > 0x7FFF])


def stagger(site: Site, fractions: dict[int, float]) -> list[Message]:
    """Let the key range from each hash on acknowledge a part of each segment. Return the other messages."""
    topic, left = site.topic, []
    with site:
        divide(topic, starts=list(fractions))
        for row in get_storage().backlogs(incarnation=topic.incarnation, subscription="s"):
            position = max(row.position, int(fractions[row.first_hash] * row.end_offset))
            acknowledge(topic, position, segment_id=row.segment_id, hashes=row.hashes)
            page = get_storage().read(
                SegmentKey(topic.incarnation, row.segment_id), offset=0, max_bytes=2**30, max_batches=1_000
            )
            records = [each for batch in page.batches for each in decode_batch(batch.payload)]
            left += [
                Message(each.key, each.value)
                for offset, each in enumerate(records[position:], position)
                if row.key_range.has_hash(message_hash(each.key, offset))
            ]
    return left


def deliver(site: Site) -> Counter[Message]:
    """Return what the filter leaves for the readers of all key ranges."""
    subscription, found = record(site), Counter[Message]()
    with site:
        for row in get_storage().backlogs(incarnation=subscription.incarnation, subscription="s"):
            key = SegmentKey(subscription.incarnation, row.segment_id)
            page = get_storage().read(key, offset=row.position, max_bytes=2**30, max_batches=1_000)
            replicas = DeliveryFilter(
                subscription, [(key.segment_id, each) for each in page.batches], [row.key_range]
            )
            for batch in page.batches:
                done = [(0, row.position), *replicas.find_covered(key.segment_id, batch)]
                found.update(
                    Message(each.key, each.value)
                    for offset, each in enumerate(decode_batch(batch.payload), batch.base_offset)
                    if row.key_range.has_hash(message_hash(each.key, offset))
                    and not any(first <= offset < end for first, end in done)
                )
    return found


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("at_source", [True, False])
def test_key_ranges_fail_over_at_their_own_positions(
    east: Site, west: Site, link: Link, at_source: bool
) -> None:
    west.create_topic(segments=2)
    subscribe(east)
    for number in range(4):
        east.produce(40)
        with east:
            publish(name=TOPIC, messages=[NewMessage(Record(None, bytes([number, n]))) for n in range(20)])
    run(link, steps=1)
    active, standby = (east, west) if at_source else (west, east)
    with standby:
        divide(standby.topic, starts=[12_345, 40_000])
    for count, scale in ((4, 0.4), (16, 1)):
        left = stagger(active, {n * 0x10000 // count: scale * n / (count - 1) for n in range(count)})
        run(link, steps=2)
        assert 0 < len(left) < 240
        assert deliver(standby) == deliver(active) == Counter(left)


@pytest.mark.nightly
@pytest.mark.slow
def test_slow_range_keeps_the_progress_small(east: Site, west: Site, link: Link) -> None:
    west.create_topic(segments=2)
    subscribe(east)
    stuck, sizes = message_hash("east-3", 0), set()
    for _ in range(3):
        east.produce(8_000)
        left = stagger(east, {0: 1, stuck: 0, stuck + 1: 1})
        link.drain()
        with west:
            sizes.add(
                sum(each.size for each in progress_metadata.read(record(west).subscription_id).values())
            )
    assert (len(left), deliver(west)) == (1_500, Counter(left))
    assert max(sizes) < 20


@pytest.mark.nightly
@pytest.mark.parametrize(("at_source", "max_hashes"), [(True, 1_024), (False, 1_024), (True, 2)])
def test_blocked_keys_repeat_no_other_key(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch, at_source: bool, max_hashes: int
) -> None:
    monkeypatch.setattr(progress, "MAX_RANGES", 8)  # Far fewer than the gaps.
    monkeypatch.setattr(progress, "MAX_BLOCKED_HASHES", max_hashes)
    west.create_topic(segments=2)
    subscribe(east)
    active, standby = (east, west) if at_source else (west, east)
    blocked, sent = {None, "east-3", "east-4", "east-9"}, [Message(None, b"keyless")]
    with east:
        publish(name=TOPIC, messages=[NewMessage(Record(None, b"keyless"))])
    link.drain()
    with active:
        group = Group(active.topic, exclusive=False)
        group.join("a")
    for is_divided in (False, True):
        sent += east.produce(320)
        link.drain()
        with active:
            if is_divided:
                group.divide(0, [0x8000])
            block_keys(group, blocked)
        run(link, steps=2)
        left, delivered = Counter(each for each in sent if each.key in blocked), deliver(standby)
        assert delivered == left if max_hashes > len(blocked) else left < delivered
        assert delivered.total() < 0.8 * len(sent)
        if at_source:
            assert admin(east).get_subscription_replication(TOPIC, "s")["truncated"] == (delivered != left)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("max_ranges", [MAX_RANGES, 128])
def test_gaps_of_a_stuck_key_repeat_no_other_key_unless_that_is_reported(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch, max_ranges: int
) -> None:
    monkeypatch.setattr(progress, "MAX_RANGES", max_ranges)
    subscribe(east)
    topic, stuck, gaps = east.topic, message_hash("stuck", 0), 200
    neighbour = next(key for n in range(10_000) if message_hash(key := str(n), 0) >> 10 == stuck >> 10)
    with east:
        publish(name=TOPIC, messages=[NewMessage(Record(key, b"")) for key in ["stuck", neighbour] * gaps])
        divide(topic, starts=list(range(0, 0x10000, 1_024)))
        for row in get_storage().backlogs(incarnation=topic.incarnation, subscription="s"):
            others = [(offset, offset + 1) for offset in range(1, 2 * gaps, 2)]
            get_storage().acknowledge_ranges(
                SegmentKey(topic.incarnation, 0),
                subscription="s",
                hashes=row.hashes,
                generation=None,
                ranges=others if row.key_range.has_hash(stuck) else [(0, 2 * gaps)],
            )
    link.drain()
    run(link)
    delivered, status = deliver(west), admin(east).get_subscription_replication(TOPIC, "s")
    assert delivered.pop(Message("stuck", b"")) == gaps
    assert bool(delivered) == status["truncated"] == (gaps > max_ranges)


@pytest.mark.nightly
def test_seek_between_the_key_ranges_replays_those_that_were_ahead(east: Site, link: Link) -> None:
    subscribe(east)
    sent = east.produce(40)
    stagger(east, {0: 0, 0x8000: 1})
    with east:
        seek.seek(name=TOPIC, subscription="s", start=AtPositions({0: 10}))
    run(link)
    assert deliver(east) == Counter(sent[10:])


@pytest.mark.nightly
def test_seek_after_a_failover_replays_what_only_the_peer_had_passed(
    east: Site, west: Site, link: Link
) -> None:
    subscribe(east)
    sent = east.produce(40)
    run(link)
    consume(east)
    with west:
        seek.seek(name=TOPIC, subscription="s", start=AtPositions({0: 10}))
    run(link)
    assert deliver(west) == Counter(sent[10:])


@pytest.mark.nightly
def test_following_does_not_drain_a_key_range_that_has_an_owner(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    east.produce(20)
    run(link, steps=1)
    with west:
        group = Group(west.topic, exclusive=False)
        group.join("a", "b")
    consume(east)
    run(link, steps=2)
    west.split(0)
    run(link, steps=1)
    with west:
        assert [key.segment_id for key in group.range_owners()] == [0, 0]


@pytest.mark.nightly
def test_link_to_an_incompatible_version_stops_and_continues_later(
    east: Site, west: Site, link: Link
) -> None:
    def send_as_old_version(request: httpx.Request) -> httpx.Response:
        content = request.read().replace(b"wholeSegments", b"keyShared")
        return west.serve(
            httpx.Request(request.method, request.url, headers=request.headers, content=content)
        )

    subscribe(east)
    sent, west.handle = east.produce(5), send_as_old_version
    link.step()
    assert "incompatible version" in link.row.reason
    west.handle = west.serve
    link.drain()
    assert unacknowledged(west) == by_key(sent)


def test_peer_cannot_acknowledge_future_messages(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    east.produce(3)
    run(link)
    with east:
        topic = progress.TopicStreams(east.topic.incarnation)
        forged = {topic.local_stream(key): Coverage.from_rows([(0, 10**9)]) for key in range(3)}
    with west:
        progress_metadata.merge(record(west).subscription_id, forged)
    run(link, steps=1)
    later = east.produce(5)
    east.split(0)
    later += east.produce(20)
    assert unacknowledged(east) == by_key(later)


@pytest.mark.nightly
def test_backward_seek_stays_local(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscribe(east)
    sent = east.produce(20)
    consume(east)
    admin(east).seek(TOPIC, "s", 0)
    run(link)
    assert (unacknowledged(east), backlog(west)) == (by_key(sent), 0)

    sent += east.produce(5)
    consume(east)
    link.step()
    plan = progress.TopicStreams.pass_covered

    def seek_after_planning(*arguments: Any) -> object:
        planned = plan(*arguments)
        assert planned == ({0: 25}, True)
        seek.seek(name=TOPIC, subscription="s", start="earliest")
        return planned

    with west, monkeypatch.context() as patch:
        patch.setattr(progress.TopicStreams, "pass_covered", seek_after_planning)
        subscriptions.sweep(seconds=60)
    run(link)
    assert (backlog(east), unacknowledged(west)) == (0, by_key(sent))


@pytest.mark.nightly
def test_peer_progress_waits_for_a_local_transaction_and_leaves_consumers_their_segments(
    east: Site, west: Site, link: Link
) -> None:
    subscribe(east)
    east.produce(20)
    run(link)
    with west:
        group = Group(west.topic)
        group.join("a")
        owned = group.owned("a")
        hold_first_message(transaction_id := begin(), west.topic)
        consume(east, {0: 10})
        run(link, steps=1)
        assert positions(west) == {0: 0}
        commit(transaction_id)
        run(link, steps=1)
        assert (positions(west), group.owned("a")) == ({0: 10}, owned)

        west.split(0)
        consume(east)
        run(link, steps=1)
        assert group.owned("a") == owned
        group.leave("a")
        run(link, steps=1)
        assert subscription_metadata.ownerships(group.subscription_id).drained == {0}


def test_cursor_stops_at_a_claim(east: Site, west: Site, link: Link) -> None:
    subscribe(east, kind="QUEUE")
    east.produce(20)
    run(link)
    consume(east)
    with west:
        storage, key = get_storage(), SegmentKey(west.topic.incarnation, 0)
        claim = storage.claim(
            key,
            subscription="s",
            consumer="a",
            session="a",
            max_messages=5,
            max_bytes=10**6,
            lease_seconds=3600,
        )
        storage.return_claims(key, subscription="s", session="a", ranges=[(0, 2)])
        run(link, steps=1)
        assert positions(west) == {0: 2}
        storage.acknowledge_ranges(
            key, subscription="s", generation=None, ranges=[(2, 5)], incarnation=claim.incarnation
        )
    run(link, steps=1)
    assert backlog(west) == 0


@pytest.mark.nightly
def test_peer_reports_a_conflict_until_its_subscription_is_replicated(
    east: Site, west: Site, link: Link
) -> None:
    west.create_topic()
    admin(west).create_subscription(TOPIC, "s")
    subscribe(east)
    east.produce(20)
    consume(east)
    run(link)
    assert "is not replicated" in str(admin(east).get_subscription_replication(TOPIC, "s")["conflict"])
    with east:
        assert [metric.samples[0].value for metric in replicated_subscription_metrics()] == [0, 1]
    assert backlog(west) == 20

    for repair in (admin(west).enable_subscription_replication, admin(west).delete_subscription):
        repair(TOPIC, "s")
        run(link)
        status = admin(east).get_subscription_replication(TOPIC, "s")
        assert (backlog(west), status["conflict"], bool(status["exchangedAtMs"])) == (0, None, True)

    admin(east).delete_subscription(TOPIC, "s")
    run(link)
    assert "s" not in [each["name"] for each in admin(east).list_subscriptions(TOPIC)]


@pytest.mark.nightly
@pytest.mark.parametrize("is_assigned_later", [False, True])
def test_copy_belongs_to_the_same_roles(east: Site, west: Site, link: Link, is_assigned_later: bool) -> None:
    west.create_topic()
    subscribe(east, roles=[] if is_assigned_later else ["billing"])
    run(link)
    admin(east).set_subscription_roles(TOPIC, "s", ["billing"])
    run(link)
    assert record(west).roles == ("billing",)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("roles", [["billing"], []])
def test_subscription_of_other_roles_on_the_peer_acknowledges_nothing(
    east: Site, west: Site, link: Link, roles: list[str]
) -> None:
    west.create_topic()
    subscribe(west, roles=["stranger"])
    subscribe(east, roles=roles)
    east.produce(20)
    run(link)
    consume(west)
    run(link)
    assert "different roles" in str(admin(east).get_subscription_replication(TOPIC, "s")["conflict"])
    assert backlog(east) == 20

    change = {"target": TOPIC.path, "subscription": "s", "setting": "roles", "new": [*roles, "stranger"]}
    with pytest.raises(ChangeHarmful, match="merge the subscription with a peer's"):
        admin(east).apply_changes([change])

    for site in (east, west):
        admin(site).set_subscription_roles(TOPIC, "s", ["billing"])
    run(link)
    assert backlog(east) == 0
    assert not admin(east).preview_changes([{**change, "new": ["billing", "audit"]}])["harmful"]


@pytest.mark.nightly
def test_reports_and_stored_progress_are_bounded(
    east: Site, west: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "REPORT_STREAMS", 1)
    monkeypatch.setattr(progress_metadata, "MAX_STREAMS", 3)
    east.create_topic(segments=2)
    link = east.replicate_to(west)
    subscribe(east)
    for segment_id in (0, 1):
        east.produce(32)
        consume(east)
        run(link, steps=4)
        assert backlog(west) == 0
        east.split(segment_id)
    assert admin(west).get_subscription_replication(TOPIC, "s")["originStreams"] == 3


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("replicated_before_restore", [True, False])
def test_old_progress_does_not_cover_reused_offsets(
    east: Site, west: Site, link: Link, replicated_before_restore: bool
) -> None:
    subscribe(east)
    run(link)
    back = west.replicate_to(east)
    east.back_up()
    east.produce(20)
    consume(east)
    run(link if replicated_before_restore else back)
    east.restore()
    east.restart()
    sent = east.produce(10)
    back.take_over()
    run(back)
    assert unacknowledged(east) == by_key(sent)
    if not replicated_before_restore:  # The installation keeps its id.
        link.take_over()
        run(link, back)
        assert unacknowledged(east) == unacknowledged(west) == by_key(sent)


def test_peer_does_not_acknowledge_the_messages_of_a_gap(east: Site, west: Site, link: Link) -> None:
    west.create_topic(segments=2)
    subscribe(east)
    east.produce(20)
    run(link, steps=1)
    over_quota = east.produce(20)
    with east:
        rules.enable(scope=NAMESPACE, peer="west", backlog_quota_bytes=1)
        rules.sweep_links(seconds=0)
    assert link.gaps == {"dropped": 20}
    east.produce(20)
    run(link, steps=1)
    consume(west)
    run(link, steps=2)
    assert (positions(east), unacknowledged(east)) == ({0: 20}, by_key(over_quota))

    evicted = east.produce(20)
    run(link, steps=1)
    admin(west).set_quota(TOPIC, storage_bytes=1, action="drop_oldest")
    with west:
        quotas.enforce_size(west.topic.incarnation)
    admin(west).remove_quota(TOPIC)
    east.produce(20)
    run(link, steps=1)
    consume(west)
    run(link, steps=1)
    assert unacknowledged(east) == by_key(over_quota + evicted)


def test_source_does_not_acknowledge_the_messages_that_it_dropped(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    evicted = east.produce(20)
    run(link, steps=1)
    admin(east).set_quota(TOPIC, storage_bytes=1, action="drop_oldest")
    with east:
        quotas.enforce_size(east.topic.incarnation)
    admin(east).remove_quota(TOPIC)
    _, corrupt, _ = east.produce(5), east.produce(5), east.produce(5)
    run(link, steps=1)
    with east:
        connection.cursor().execute(
            "UPDATE segment_batch SET payload = set_byte(payload, 60, 255) WHERE base_offset = 25"
        )
        skip_corrupt_batch(name=TOPIC, segment_id=0, offset=25)
    consume(east)
    run(link, steps=1)
    assert unacknowledged(west) == by_key(evicted + corrupt)


@pytest.mark.nightly
def test_unfinished_job_is_the_only_one_left_on_either_side(east: Site, west: Site, link: Link) -> None:
    def finish(site: Site, segment_id: int, *ranges: tuple[int, int]) -> None:
        with site:
            key = SegmentKey(site.topic.incarnation, segment_id)
            get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=ranges)

    west.create_topic(segments=2)
    subscribe(east, kind="QUEUE")
    sent = east.produce(10) + east.produce(10) + east.produce(20)
    finish(east, 0, (1, 25), (26, 40))
    run(link, steps=2)
    assert (backlog(west), unacknowledged(west)) == (2, by_key([sent[0], sent[25]]))

    for site in (east, west):  # The finished jobs make room, and their deletion loses no acknowledgement.
        with site:
            set_retention(site.topic, 0)
            retention.trim_topic(incarnation=site.topic.incarnation)
    consume(west)
    late, *_ = east.produce(20)
    finish(east, 0, (41, 60))
    run(link, steps=2)
    assert (backlog(east), backlog(west), unacknowledged(west)) == (1, 1, [late])


@pytest.mark.nightly
def test_recreated_or_late_subscription_shares_no_progress(east: Site, west: Site, link: Link) -> None:
    def assert_conflict(text: str) -> None:
        run(link, steps=2)
        for site in (east, west):
            assert text in str(admin(site).get_subscription_replication(TOPIC, "s")["conflict"])

    subscribe(east)
    sent = east.produce(20)
    consume(east)
    run(link, steps=2)
    admin(east).delete_subscription(TOPIC, "s")
    subscribe(east)
    assert_conflict("recreated")
    assert unacknowledged(east) == by_key(sent)

    admin(west).delete_subscription(TOPIC, "s")
    run(link, steps=2)
    assert admin(east).get_subscription_replication(TOPIC, "s")["conflict"] is None
    assert unacknowledged(east) == unacknowledged(west) == by_key(sent)

    for site in (east, west):
        admin(site).delete_subscription(TOPIC, "s")
    subscribe(east)
    subscribe(west, initial_position="latest")
    assert_conflict("created separately")
    assert unacknowledged(east) == by_key(sent)


@pytest.mark.nightly
def test_copy_starts_where_its_original_is(east: Site, west: Site, link: Link) -> None:
    east.produce(20)
    run(link, steps=1)
    with east:
        get_storage().trim(SegmentKey(east.topic.incarnation, 0), before_offset=20, max_batches=10)
    east.produce(5)
    subscribe(east, initial_position="latest")
    later = east.produce(5)
    run(link)
    assert (backlog(west), unacknowledged(west)) == (5, by_key(later))


@pytest.mark.nightly
def test_job_that_predates_the_link_is_a_gap_and_stays(east: Site, west: Site) -> None:
    key = SegmentKey(east.create_topic().incarnation, 0)
    subscribe(east, kind="QUEUE")
    job, _ = east.produce(1), east.produce(5)
    with east:
        get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1, 6)])
        set_retention(east.topic, 0)
        retention.trim_topic(incarnation=key.incarnation)
    east.produce(5)
    run(link := east.replicate_to(west), steps=1)
    consume(west)
    run(link, steps=2)
    assert (link.gaps, backlog(east), unacknowledged(east)) == ({"dropped": 0}, 1, job)


def test_another_role_cannot_acknowledge_messages(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    sent = east.produce(20)
    run(link, steps=1)
    sent += west.produce(5)
    east_ids = admin(east).get_installation()
    with west:
        Rest().call("POST", f"{REST_NAMESPACE}/orders/permissions/north", ["replicate"])
        path, topic = (
            f"{REST_NAMESPACE}/orders/replication/progress",
            progress.TopicStreams(west.topic.incarnation),
        )
        report = {
            "lineageId": "north",
            "installationId": "north",
            "timelines": read_timelines(topic),
            "conflicts": {},
            "activity": {},
        }
        empty = {"report": report | {"subscriptions": []}, "since": {}}
        (entry,) = Rest("north").call("POST", path, empty).json()["subscriptions"]
        entry["streams"] = {stream: [[0, 25]] for stream in (west.batches()[0].origin, topic.local_stream(0))}
        report["subscriptions"] = [entry]
        assert Rest("north").call("POST", path, {"report": report, "since": {}}).status_code == 200
        for field in ("lineageId", "installationId"):
            body = {"report": report | {field: east_ids[field]}, "since": {}}
            assert Rest("north").error("POST", path, body) == (409, "replication_source_taken")
    run(link, steps=1)
    assert (unacknowledged(west), backlog(east)) == (by_key(sent), 20)


def test_checkpoint_moves_there_and_back(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "PASS_BATCHES", 1)
    monkeypatch.setattr(progress, "SCAN_MESSAGES", 20)
    west.create_topic(segments=3)
    sent = [message for _ in range(10) for message in east.produce(16)]
    run(link)
    original = Checkpoint(east.topic.incarnation, {0: 135})
    moved = admin(west).import_checkpoint(TOPIC, admin(east).export_checkpoint(TOPIC, original))
    admin(west).create_subscription(TOPIC, "s", initial_position=moved)
    assert unacknowledged(west) == by_key(sent[135:])
    assert admin(east).import_checkpoint(TOPIC, admin(west).export_checkpoint(TOPIC, moved)) == original


@pytest.mark.nightly
def test_export_beyond_its_budget_repeats_messages_and_skips_none(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    west.create_topic(segments=3)
    sent = east.produce(100)
    run(link)
    original = Checkpoint(east.topic.incarnation, {0: 50})
    moved = admin(west).import_checkpoint(TOPIC, admin(east).export_checkpoint(TOPIC, original))
    with monkeypatch.context() as patch:
        patch.setattr(progress, "PASS_PAYLOADS", 1)
        exported = admin(west).export_checkpoint(TOPIC, moved)
    back = admin(east).import_checkpoint(TOPIC, exported)
    assert back.positions[0] < 50
    admin(east).create_subscription(TOPIC, "s", initial_position=back)
    assert unacknowledged(east) == by_key(sent[back.positions[0] :])


@pytest.mark.nightly
@pytest.mark.slow
def test_work_at_the_tail_ignores_the_history_of_both_sides(east: Site, west: Site) -> None:
    def replicate() -> None:
        east.produce(50)
        run(link, steps=1)

    def count_calls() -> int:
        with east:
            return min(count_work(replicate)["calls"] for _ in range(2))

    east.create_topic(segments=16)
    west.create_topic(segments=16)
    link = east.replicate_to(west)
    subscribe(east)
    young_calls = count_calls()
    for site in east, west:
        with site:
            add_history(TOPIC, segments=150, messages_per_segment=int(site is east))
    link.drain()
    consume(east)
    run(link)
    assert (west.messages(), backlog(west)) == (east.messages(), 0)
    assert count_calls() < 1.2 * young_calls


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("without_autovacuum")
def test_pruning_preserves_progress_without_reading_the_backlog(east: Site, west: Site) -> None:
    east.create_topic(segments=16)
    link = east.replicate_to(west)
    subscribe(east)
    with east:
        old = add_history(TOPIC, segments=150, messages_per_segment=1)
    link.drain()
    first, second, *_ = (key for key, each in sorted(old.topic.layout.segments.items()) if not each.is_active)
    consume(east, {first: 1, second: 1})
    with east:
        prune = partial(retention.prune_segment, incarnation=old.topic.incarnation, force=True)
        assert count_work(partial(prune, segment_id=second))["rows"] < len(old.records)
    run(link)
    assert unacknowledged(west) == unacknowledged(east)


@pytest.mark.nightly
def test_seek_replays_a_finished_segment(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    sent = east.produce(10)
    east.split(0)
    consume(east)
    run(link)
    admin(east).seek(TOPIC, "s", 0)
    run(link)
    assert (unacknowledged(east), unacknowledged(west)) == (by_key(sent), [])
