"""Run several installations in the test's process, each on a database of its own."""

import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Self
from uuid import uuid4

import httpx
import pytest
from django.db import DEFAULT_DB_ALIAS, connections
from django.test import Client
from django.urls import get_resolver

from scalable.db.backend.base import DatabaseWrapper
from scalable.domain.access import Scope
from scalable.domain.names import NamespaceName, SettingScope
from scalable.metadata import limits, topics
from scalable.metadata.replication import links
from scalable.metadata.topics import TopicRecord
from scalable.metadata.versions import BUILD
from scalable.models import ReplicationGap, ReplicationLink
from scalable.replicator import LinkReplicator, PeerPoll
from scalable.services import quotas
from scalable.services.access import authorization, grants
from scalable.services.access.authorization import mint_token
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.operations.requests import request_merge, request_split
from scalable.services.replication import peers, rules
from scalable.services.replication.remote import PeerConnection
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch
from scalable.wire.records.batch import Record, decode_batch
from tests.support.databases import MigratedSandbox
from tests.support.processes import ProcessFactory
from tests.support.topology import ACTOR, drive, make_topic, topic_name

TOPIC = topic_name("orders")
NAMESPACE = NamespaceName("public", "default")
FORWARDED_HEADERS = ("Authorization", "Prefer", "X-Scalable-If-Unchanged")
PEER_ROLE = "peer"
KEYS = 16


class Site:
    """One installation. Inside `with site:`, the services of this thread use its database.

    Any blocking httpx client reaches its REST API at `url`. Replace `handle` to inject network faults.
    """

    def __init__(self, name: str, sandbox: MigratedSandbox) -> None:
        self.name, self.url = name, f"http://{name}.test"
        self.handle: Callable[[httpx.Request], httpx.Response] = self.serve
        self.database = f"site_{uuid4().hex}"
        self._sandbox = sandbox
        database_url = sandbox.create_database(self.database)
        self._connection = DatabaseWrapper(
            {**copy.deepcopy(connections[DEFAULT_DB_ALIAS].settings_dict), "NAME": self.database}
        )
        vars(self._connection)["_connection_pools"] = {}  # Django shares one pool per alias.
        self._connection.settings_dict["OPTIONS"]["pool"]["max_size"] = 1  # A new session starts cold.
        self._client = Client()
        self._previous: list[Any] = []
        self._numbers = itertools.count()
        self.processes = ProcessFactory(sandbox, {**sandbox.environment(), "DATABASE_URL": database_url})

    def __enter__(self) -> Self:
        self._previous.append(connections[DEFAULT_DB_ALIAS])
        _switch(self._connection)
        return self

    def __exit__(self, *_: object) -> None:
        _switch(self._previous.pop())

    def serve(self, request: httpx.Request) -> httpx.Response:
        with self:
            response = self._client.generic(
                request.method,
                request.url.raw_path.decode(),
                request.read(),
                request.headers.get("Content-Type", ""),
                headers={
                    name: request.headers[name] for name in FORWARDED_HEADERS if name in request.headers
                },
            )
        return httpx.Response(response.status_code, headers=dict(response.items()), content=response.content)

    def replicate_to(self, peer: Site, scope: SettingScope = NAMESPACE) -> Link:
        """Register the peer with a token that may only replicate, and replicate the scope."""
        with peer:
            grants.grant(scope=Scope("public", "default"), role=PEER_ROLE, actions=["replicate"], actor=ACTOR)
        with self:
            peers.set_peer(name=peer.name, connection=PeerConnection(peer.url, mint_token(role=PEER_ROLE)))
            rules.enable(scope=scope, peer=peer.name)
        return Link(self, peer.name)

    @property
    def topic(self) -> TopicRecord:
        with self:
            return topics.read(TOPIC)

    def create_topic(self, segments: int = 1, **properties: str) -> TopicRecord:
        with self:
            return make_topic(TOPIC.name, segments=segments, **properties)

    def produce(self, count: int) -> list[Message]:
        """Publish messages that are unique among all sites."""
        numbers = itertools.islice(self._numbers, count)
        messages = [Message(f"{self.name}-{number % KEYS}", b"%d" % number) for number in numbers]
        with self:
            publish(name=TOPIC, messages=[NewMessage(Record(*message)) for message in messages])
        return messages

    def split(self, segment_id: int) -> None:
        with self:
            drive(request_split(name=TOPIC, segment_id=segment_id, actor=ACTOR))

    def merge(self, *segment_ids: int) -> None:
        with self:
            drive(request_merge(name=TOPIC, segment_ids=segment_ids, actor=ACTOR))

    def batches(self) -> list[StoredBatch]:
        """Return all batches of the topic, parents before children."""
        topic = self.topic
        with self:
            keys = [SegmentKey(topic.incarnation, key) for key in sorted(topic.layout.segments)]
            pages = [get_storage().read(key, offset=0, max_bytes=2**30, max_batches=10_000) for key in keys]
        return [batch for page in pages for batch in page.batches]

    def messages(self) -> list[Message]:
        """Return the stored messages in the order of `by_key`."""
        records = [record for batch in self.batches() for record in decode_batch(batch.payload)]
        return by_key([Message(record.key, record.value) for record in records])

    def back_up(self) -> None:
        self.disconnect()
        self._sandbox.create_database(f"{self.database}_backup", template=self.database)

    def restore(self) -> None:
        self.disconnect()
        self._sandbox.drop_database(self.database)
        self._sandbox.execute(f"ALTER DATABASE {self.database}_backup RENAME TO {self.database}")

    def restart(self) -> None:
        """Start a new timeline without losing anything."""
        with self._connection.cursor() as cursor:
            cursor.execute("UPDATE scalable_timeline SET fingerprint = ''")
        self.disconnect()

    def disconnect(self) -> None:
        self._connection.close()
        self._connection.close_pool()

    def remove(self) -> None:
        self.processes.stop()
        self.disconnect()
        self._sandbox.drop_database(self.database)


class Message(NamedTuple):
    key: str | None
    value: bytes | None


def by_key(messages: list[Message]) -> list[Message]:
    """Group messages by key. The sort is stable, so equal results mean the same order for every key."""
    return sorted(messages, key=lambda message: message.key or "")


class Link:
    """Runs the link of a site to one peer, step by step."""

    def __init__(self, site: Site, peer: str, topic: str = TOPIC.name) -> None:
        self._site, self._peer, self._topic = site, peer, topic
        self._replicator: LinkReplicator | None = None

    @property
    def row(self) -> ReplicationLink:
        with self._site:
            return ReplicationLink.objects.get(peer__name=self._peer, topic__name=self._topic)

    @property
    def gaps(self) -> dict[str, int]:
        with self._site:
            return dict(ReplicationGap.objects.filter(link=self.row).values_list("cause", "messages"))

    def take_over(self) -> LinkReplicator:
        """Let the lease expire, and continue with a new replicator."""
        with self._site:
            row = self.row
            ReplicationLink.objects.filter(pk=row.pk).update(lease_expires_at=None)
            owned = links.acquire_leases(f"{uuid4().hex}@{BUILD}", lease_seconds=3600)
        self._replicator = LinkReplicator(next(lease for lease in owned if lease.row_id == row.pk))
        return self._replicator

    def step_after_poll(self) -> None:
        """Exchange the progress only if the summaries call for it, as in a replicator."""
        replicator = self._replicator or self.take_over()
        with self._site:
            PeerPoll().run([replicator])
            replicator.step()
        replicator.comparison = None

    def step(self) -> float:
        with self._site:
            return (self._replicator or self.take_over()).step()

    def drain(self) -> None:
        """Step until the link has caught up or has failed."""
        assert any(self.step() for _ in range(200)), "The link never rests."


class Sites:
    """Creates the installations of one test."""

    def __init__(self, sandbox: MigratedSandbox) -> None:
        self._sandbox = sandbox
        self.by_host: dict[str, Site] = {}

    def add(self, name: str) -> Site:
        site = self.by_host[f"{name}.test"] = Site(name, self._sandbox)
        return site


def running_sites(sandbox: MigratedSandbox, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    get_resolver().check()  # Otherwise the first request imports all views, and can miss its deadline.
    sites, send = Sites(sandbox), httpx.HTTPTransport.handle_request

    def route(transport: httpx.HTTPTransport, request: httpx.Request) -> httpx.Response:
        site = sites.by_host.get(request.url.host)
        return site.handle(request) if site else send(transport, request)

    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", route)
    yield sites
    for site in sites.by_host.values():
        site.remove()


def _switch(connection: DatabaseWrapper) -> None:
    connections[DEFAULT_DB_ALIAS] = connection
    authorization.rules.clear()
    limits.cache.clear()
    quotas.invalidate_credits()
