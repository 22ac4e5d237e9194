"""The namespace watch on real nodes. The test process commits the changes."""

import asyncio
from collections.abc import Mapping
from random import Random

import pytest
from django.db import connection, transaction
from pytest_django.fixtures import Settings

from scalable.domain.access import Scope
from scalable.domain.errors import ScalableError
from scalable.domain.topics import hash_topic_list
from scalable.services import limits
from scalable.services.access import grants
from scalable.services.access.authorization import mint_token
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import namespaces
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    ErrorFrame,
    Hello,
    TopicsSnapshot,
    WatchTopics,
    encode,
)
from tests.support.ws.namespace_watcher import ACTOR, ListPeer, create, delete, list_socket, listing, name_in
from tests.support.ws.peers import raw_socket, run_sync
from tools.sandbox import LiveNode, ProcessFactory

SPACE = "public/default"
NEVER = "3600"
HEAL_SECONDS = 30.0
STEPS = 40


def tag(name: str, **properties: str) -> None:
    topics.set_properties(name=name_in(SPACE, name), properties=properties)


async def test_snapshot_is_followed_by_diffs(live_node: LiveNode) -> None:
    first = await run_sync(create, SPACE, "first")
    async with listing(live_node, SPACE) as watcher:
        assert watcher.names == {first}
        second = await run_sync(create, SPACE, "second")
        assert (await watcher.next_diff()).added == [second]
        await run_sync(delete, SPACE, "first")
        assert (await watcher.next_diff()).removed == [first]
        assert [frame.generation for frame in watcher.frames] == [1, 2, 3]


@pytest.mark.nightly
async def test_matching_hash_skips_snapshot(live_node: LiveNode) -> None:
    first = await run_sync(create, SPACE, "first")
    # The second watch's snapshot shows that the node has compared the hash of the first.
    async with (
        list_socket(live_node, SPACE, known_hash=hash_topic_list([first])) as watcher,
        listing(live_node, SPACE),
    ):
        assert await watcher.stays_silent(1.0)
        second = await run_sync(create, SPACE, "second")
        diff = await watcher.next_diff()
        assert (diff.generation, diff.added) == (1, [second])


@pytest.mark.nightly
async def test_stale_hash_gets_snapshot(live_node: LiveNode) -> None:
    first = await run_sync(create, SPACE, "first")
    async with list_socket(live_node, SPACE, known_hash=hash_topic_list([])) as watcher:
        assert await watcher.snapshot() == {first}


async def test_filters_track_property_changes(live_node: LiveNode) -> None:
    red = await run_sync(create, SPACE, "red", team="red", tier="1")
    other = await run_sync(create, SPACE, "other", team="red")
    async with listing(live_node, SPACE, filters={"team": "red", "tier": "1"}) as watcher:
        assert watcher.names == {red}
        await run_sync(tag, "other", team="red", tier="1", more="x")
        assert (await watcher.next_diff()).added == [other]
        await run_sync(tag, "red", team="red", tier="2")
        assert (await watcher.next_diff()).removed == [red]
        await run_sync(tag, "other", team="red", tier="1")  # Still matches.
        await run_sync(delete, SPACE, "other")
        assert (await watcher.next_diff()).removed == [other]


# Coalescing. A transaction keeps the changes in one window even on a slow machine.


@pytest.mark.nightly
async def test_short_lived_topic_is_not_reported(live_node: LiveNode) -> None:
    def create_and_delete() -> str:
        with transaction.atomic():
            create(SPACE, "passing")
            delete(SPACE, "passing")
            return create(SPACE, "lasting")

    async with listing(live_node, SPACE) as watcher:
        lasting = await run_sync(create_and_delete)
        diff = await watcher.next_diff()
        assert (diff.removed, diff.added) == ([], [lasting])


async def test_recreated_topic_is_removed_and_added(live_node: LiveNode) -> None:
    first = await run_sync(create, SPACE, "first")

    def recreate() -> None:
        with transaction.atomic():
            delete(SPACE, "first")
            create(SPACE, "first")

    async with listing(live_node, SPACE) as watcher:
        await run_sync(recreate)
        diff = await watcher.next_diff()
        assert (diff.removed, diff.added) == ([first], [first])
        text = encode(diff)
        assert text.index('"removed"') < text.index('"added"')
        assert watcher.names == {first}


@pytest.mark.nightly
async def test_concurrent_changes_share_one_diff(live_node: LiveNode) -> None:
    def make_many() -> list[str]:
        with transaction.atomic():
            return [create(SPACE, f"t{number}") for number in range(20)]

    async with listing(live_node, SPACE) as watcher:
        names = await run_sync(make_many)
        assert (await watcher.next_diff()).added == sorted(names)


async def test_only_committed_changes_are_sent(live_node: LiveNode) -> None:
    release, loop = asyncio.Event(), asyncio.get_running_loop()

    def slow(commits: bool, name: str) -> None:
        with transaction.atomic():
            create(SPACE, name)
            asyncio.run_coroutine_threadsafe(release.wait(), loop).result(HEAL_SECONDS)
            transaction.set_rollback(not commits)

    async with listing(live_node, SPACE) as watcher:
        both = [asyncio.create_task(run_sync(slow, commits, str(commits))) for commits in (True, False)]
        assert await watcher.stays_silent(1.0)
        release.set()
        await asyncio.gather(*both)
        assert (await watcher.next_diff()).added == [str(name_in(SPACE, "True"))]
        assert await watcher.stays_silent(1.0)


@pytest.mark.nightly
async def test_any_node_serves_the_watch(processes: ProcessFactory) -> None:
    nodes = [processes.node(), processes.node()]
    async with listing(nodes[0], SPACE) as one, listing(nodes[1], SPACE) as other:
        name = await run_sync(create, SPACE, "made")
        await one.until({name})
        await other.until({name})


@pytest.mark.nightly
async def test_polling_recovers_lost_notification(live_node: LiveNode, settings: Settings) -> None:
    settings.SCALABLE_PUBSUB_ENABLED = False
    async with listing(live_node, SPACE) as watcher:
        name = await run_sync(create, SPACE, "made")
        await watcher.until({name})


async def read_failure(watcher: ListPeer) -> tuple[str, int]:
    """Return the next error code and the close code that follows it."""
    error = await watcher.peer.wait_for(ErrorFrame)
    return error.code, await watcher.peer.close_code()


async def test_unknown_namespace_closes(live_node: LiveNode) -> None:
    async with list_socket(live_node, "public/nowhere") as watcher:
        assert await read_failure(watcher) == ("namespace_not_found", 4404)


async def test_namespace_deletion_closes(live_node: LiveNode) -> None:
    await run_sync(namespaces.create_namespace, tenant="public", namespace="passing")
    async with listing(live_node, "public/passing") as watcher:
        await run_sync(namespaces.delete_namespace, tenant="public", namespace="passing", actor=ACTOR)
        assert await read_failure(watcher) == ("namespace_not_found", 4404)


@pytest.mark.nightly
async def test_invalid_frame_closes(live_node: LiveNode) -> None:
    for text in (
        encode(WatchTopics()),  # A watch is already active.
        '{"type":"watch_topics","hash":"195271AE"}',
        '{"type":"watch_topics","hash":"195271a"}',
        '{"type":"watch_topics","filters":{"":"x"}}',
        '{"type":"watch_topics","filters":{"a":1}}',
        '{"type":"watch_topics","filters":["a=1"]}',
    ):
        async with listing(live_node, SPACE) as watcher:
            await watcher.peer.send_raw(text)
            assert await read_failure(watcher) == ("frame_invalid", 4400), text


@pytest.mark.nightly
async def test_total_filter_size_is_limited(live_node: LiveNode) -> None:
    filters = {str(number): "é" * 2_047 for number in range(8)}  # 4,095 bytes each, with the name.
    async with listing(live_node, SPACE, filters={**filters, "more": "1234"}):
        pass
    async with list_socket(live_node, SPACE, filters={**filters, "more": "12345"}) as watcher:
        assert await read_failure(watcher) == ("frame_invalid", 4400)


@pytest.mark.nightly
async def test_close_frame_closes_normally(live_node: LiveNode) -> None:
    async with listing(live_node, SPACE) as watcher:
        await watcher.peer.send_raw('{"type":"close"}')
        assert await watcher.peer.close_code() == 1000


@pytest.mark.nightly
async def test_watch_requires_hello(live_node: LiveNode) -> None:
    async with raw_socket(live_node, f"topics/{SPACE}") as peer:
        await peer.send(WatchTopics())
        assert (await peer.wait_for(ErrorFrame)).code == "hello_missing"
        await peer.connection.wait_closed()


async def test_topic_grant_does_not_allow_namespace_watch(live_node: LiveNode) -> None:
    topic = name_in(SPACE, "first")
    await run_sync(create, SPACE, "first")
    scope = Scope(topic.tenant, topic.namespace, topic.name)
    await run_sync(grants.grant, scope=scope, role="guest", actions=["lookup"], actor=ACTOR)
    with pytest.raises(Exception, match="403"):
        async with list_socket(live_node, SPACE, token=mint_token(role="guest")):
            pass


async def test_revoked_permission_closes_watch(live_node: LiveNode) -> None:
    scope = Scope("public", "default")
    await run_sync(grants.grant, scope=scope, role="guest", actions=["lookup"], actor=ACTOR)
    async with list_socket(live_node, SPACE, token=mint_token(role="guest")) as watcher:
        await watcher.snapshot()
        await run_sync(grants.revoke, scope=scope, role="guest", actor=ACTOR)
        assert await read_failure(watcher) == ("forbidden", 4403)


FILTERS: tuple[Mapping[str, str], ...] = ({}, {"team": "red"}, {"team": "red", "tier": "1"}, {"tier": "9"})
NAMES = tuple(f"t{number}" for number in range(8))


def random_changes(random: Random, steps: int) -> None:
    """Create, delete and tag topics, sometimes several in one transaction."""
    done = 0
    while done < steps:
        together = random.choice((1, 1, 1, 3))
        with transaction.atomic():
            for _ in range(together):
                random_change(random)
        done += together


def random_change(random: Random) -> None:
    name = random.choice(NAMES)
    properties = {"team": random.choice(("red", "blue")), "tier": random.choice(("1", "2"))}
    try:
        match random.choice(("create", "create", "delete", "tag")):
            case "create":
                create(SPACE, name, **properties)
            case "delete":
                delete(SPACE, name)
            case _:
                tag(name, **properties)
    except ScalableError:  # The topic already exists or is missing.
        return


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
async def test_snapshot_plus_diffs_equals_fresh_snapshot(live_node: LiveNode, seed: int) -> None:
    random = Random(seed)
    await run_sync(random_changes, random, STEPS // 4)
    async with (
        listing(live_node, SPACE, filters=FILTERS[0]) as everything,
        listing(live_node, SPACE, filters=FILTERS[1]) as red,
        listing(live_node, SPACE, filters=FILTERS[2]) as first,
        listing(live_node, SPACE, filters=FILTERS[3]) as none,
    ):
        watchers = (everything, red, first, none)
        await run_sync(random_changes, random, STEPS)
        last = await run_sync(create, SPACE, "last", team="red", tier="1")
        for watcher, filters in zip(watchers, FILTERS, strict=True):
            async with listing(live_node, SPACE, filters=filters) as fresh:
                assert (last in fresh.names) == (filters != FILTERS[3])
                await watcher.until(set(fresh.names))


@pytest.mark.nightly
@pytest.mark.slow
async def test_large_snapshot_is_split_into_frames(live_node: LiveNode) -> None:
    await run_sync(make_rows, 100_000)
    async with raw_socket(live_node, f"topics/{SPACE}") as peer:
        await peer.send(Hello(protocol=PROTOCOL_VERSION))
        await peer.send(WatchTopics())
        watcher = ListPeer(peer)
        await watcher.next()
        async with asyncio.timeout(120):
            names = await watcher.snapshot()
        assert len(names) == 100_000
        assert len(watcher.frames) > 10
        assert all(
            isinstance(frame, TopicsSnapshot) and len(encode(frame)) < 1024 * 1024 for frame in watcher.frames
        )
        added = await run_sync(create, SPACE, "one-more")
        assert (await watcher.next_diff()).added == [added]
        known = hash_topic_list(names)
    # The second watch's snapshot shows that the node has compared the hash of the first.
    async with list_socket(live_node, SPACE, known_hash=known) as again, listing(live_node, SPACE):
        await run_sync(delete, SPACE, "one-more")
        assert (await again.next_diff()).removed == [added]  # No snapshot precedes the diff.


def make_rows(count: int) -> None:
    """Insert bare topic rows with 200-character names, bypassing the slow triggers."""
    for namespace in ("", "default"):
        limits.set_limits(tenant="public", namespace=namespace, changes={"topics": 2 * count})
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(
            """
            INSERT INTO scalable_topic
                   (namespace_id, name, epoch, revision, next_segment_id, properties, created_at)
            SELECT namespace.id, 't' || lpad(number::text, 199, '0'), 0, 1, 1, '{}', now()
              FROM generate_series(1, %s) AS number, scalable_namespace AS namespace
             WHERE namespace.tenant = 'public' AND namespace.name = 'default'
            """,
            [count],
        )
