"""Each message reaches the peer once, unchanged and in the order of its key."""

import itertools
import random
import shlex
from base64 import b64encode

import httpx
import msgspec
import pytest
from django.db import connection
from django.test import override_settings

from scalable.client import Admin
from scalable.domain.errors import LeaseLost
from scalable.domain.exclusive_access import AccessMode, Applicant
from scalable.domain.replication import LinkPosition, Origin
from scalable.domain.schemas import UNKNOWN_VERSION, Schema, SchemaType
from scalable.metadata.replication import sources
from scalable.metadata.replication.peers import get_installation
from scalable.models import AuditEvent
from scalable.pulsar.protocol.commands import Encryption
from scalable.services import producers, retention
from scalable.services.access.authorization import mint_token
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.replication import inbound, outbound, rules
from scalable.services.replication.inbound import BatchRouter
from scalable.services.schemas.registry import delete_schemas, get_schema, register_schema
from scalable.services.segments import skip_corrupt_batch
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Publish
from scalable.wire.records import reserved
from scalable.wire.records.batch import BatchHeader, Codec, Record, decode_batch, decode_header, encode_batch
from scalable.wire.records.header import BatchAttributes
from scalable.wire.replication import MAX_POSITION_ENTRIES, Shipment, SourceBatch
from tests.support.replication import PEER_ROLE, TOPIC, Link, Message, Site, Sites, by_key
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.transactional_writes import abort, commit, send, send_open
from tests.support.storage import append_batches
from tests.support.values import non_null


def append(site: Site, *batches: bytes, producer: str | None = None) -> None:
    with site:
        append_batches(get_storage(), SegmentKey(site.topic.incarnation, 0), batches, producer=producer)


def test_missing_topic_is_created_like_the_source(east: Site, west: Site) -> None:
    east.create_topic(3, team="shop")
    sent = east.produce(50)
    link = east.replicate_to(west)
    link.drain()
    assert (link.row.state, link.row.reason, link.row.replicated_messages) == ("replicating", "", 50)
    assert (len(west.topic.layout.active), west.topic.properties) == (3, {"team": "shop"})
    assert west.messages() == by_key(sent)


@pytest.mark.nightly
def test_message_without_a_schema_gets_none_of_the_peers_versions(east: Site, west: Site, link: Link) -> None:
    east.produce(1)
    link.drain()
    with west:
        register_schema(topic=TOPIC, schema=Schema(SchemaType.INT32), role="test")
        delete_schemas(topic=TOPIC)
        register_schema(topic=TOPIC, schema=Schema(SchemaType.FLOAT), role="test")
    with east:
        publish(name=TOPIC, messages=[NewMessage(Record("unversioned", b"1234"))])

    link.drain()

    with west:
        (copy,) = browse(name=TOPIC, filters=Filters(key="unversioned"), count=1).messages
    assert copy.header.attributes.schema_version == UNKNOWN_VERSION


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("own_type", "latest"), [(SchemaType.JSON, 1), (SchemaType.AVRO, 0)])
def test_schema_gets_the_peers_version(
    east: Site, west: Site, link: Link, own_type: SchemaType, latest: int
) -> None:
    schema = Schema(SchemaType.JSON, b'"string"', {"a": "b"})
    east.produce(1)
    link.drain()
    with west:
        register_schema(topic=TOPIC, schema=Schema(own_type, b'"bytes"'), role="test")
    with east:
        attributes = BatchAttributes("till", register_schema(topic=TOPIC, schema=schema, role="test"))
        publish(name=TOPIC, messages=[NewMessage(Record("k", b"{}"), attributes=attributes)])

    link.drain()

    with west:
        pages = [
            get_storage().read(key, offset=0, max_bytes=10_000, max_batches=10)
            for key in get_storage().keys(incarnation=west.topic.incarnation)
        ]
        assert get_schema(topic=TOPIC, version=1).schema == schema
        assert get_schema(topic=TOPIC).version == latest
    stored = {decode_header(batch.payload).attributes for page in pages for batch in page.batches}
    assert stored == {BatchAttributes("", 0), BatchAttributes("till", 1)}


@pytest.mark.nightly
def test_shipments_are_bounded_by_records(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbound, "RECORDS", 3)
    sent = [message for _ in range(3) for message in east.produce(2)]
    link.step()
    assert west.messages() == by_key(sent[:4])
    link.drain()
    assert west.messages() == by_key(sent)


@pytest.mark.nightly
def test_peer_refuses_a_shipment_that_takes_too_long(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbound, "MAX_CPU_SECONDS", 0)
    sent = east.produce(2) + east.produce(2)
    link.step()
    assert ("CPU time" in link.row.reason, west.messages()) == (True, [])
    monkeypatch.setattr(outbound, "RECORDS", 0)
    link.drain()
    assert west.messages() == by_key(sent)


@pytest.mark.essential
def test_copies_keep_all_fields_on_another_layout(east: Site, west: Site, link: Link) -> None:
    west.create_topic(3)
    keyed = [Record(f"k{n}", b"v" * n if n % 7 else None, n, 1_000 + n, {"n": str(n)}) for n in range(300)]
    append(
        east,
        encode_batch(keyed, published_at_ms=11, deliver_at_ms=22, codec=Codec.ZSTD, bucket_starts=[0x8000]),
        encode_batch([Record(None, b"")], published_at_ms=33, keyless_hash=0xFFF0),
    )
    link.drain()
    *parts, keyless = (batch.payload for batch in west.batches())
    headers = list(map(decode_header, parts))
    assert [(h.published_at_ms, h.deliver_at_ms, h.codec) for h in headers] == [(11, 22, Codec.ZSTD)] * 3
    assert sorted(itertools.chain(*map(decode_batch, parts)), key=lambda record: record.sequence) == keyed
    assert decode_batch(keyless) == [Record(None, b"", sequence=300)]
    assert (decode_header(keyless).published_at_ms, decode_header(keyless).hash_max) == (33, 0xFFF0)
    with east:
        origin = Origin(get_installation().installation_id, east.topic.incarnation, 0)
    assert {batch.origin for batch in west.batches()} == {str(origin)}


@pytest.mark.nightly
@pytest.mark.slow
def test_three_installations_converge_despite_layout_changes_and_lost_responses(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbound, "READ_BYTES", 600)  # Parents then still have a backlog when children do.
    monkeypatch.setattr("scalable.replicator.SHIPMENT_SECONDS", 0)
    everywhere, chance, sent = [sites.add(name) for name in "abc"], random.Random(1), []
    for site in everywhere:
        site.create_topic(2)
    links = [site.replicate_to(peer) for site, peer in itertools.permutations(everywhere, 2)]

    def lose_response(request: httpx.Request) -> httpx.Response:
        sites.by_host[request.url.host].serve(request)
        raise httpx.ReadError("lost")

    for _ in range(3):
        for site in everywhere:
            sent += site.produce(20) + site.produce(20)
            active = [segment.segment_id for segment in site.topic.layout.active]
            if len(active) > 1 and chance.random() < 0.5:
                site.merge(*active[:2])
            else:
                site.split(chance.choice(active))
            sent += site.produce(20)
        for link in links:
            link.take_over()
            link.step()
            with monkeypatch.context() as faulty:
                for site in everywhere:
                    faulty.setattr(site, "handle", lose_response)
                link.step()
            assert link.row.state == "unreachable"
    monkeypatch.setattr(outbound, "READ_BYTES", 2**20)
    for link in links * 2:
        link.drain()
    assert [site.messages() for site in everywhere] == [by_key(sent)] * 3
    assert not any(link.gaps for link in links)


@pytest.mark.nightly
def test_shipments_grow_while_the_peer_answers_in_time(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbound, "READ_BATCHES", 1)
    append(east, *[encode_batch([Record("k", b"v")], published_at_ms=0)] * 20)
    stored = []
    for target_seconds in (3600, 3600, 0, 0):
        monkeypatch.setattr("scalable.replicator.SHIPMENT_SECONDS", target_seconds)
        link.step()
        stored.append(len(west.batches()))
    assert stored == [1, 9, 17, 18]


@pytest.mark.essential
def test_only_committed_messages_are_replicated(east: Site, west: Site, link: Link) -> None:
    with east:
        send(east.topic, range(2))
        committed, aborted = send_open(east.topic, range(2, 5)), send_open(east.topic, range(5, 9))
        east.split(0)
        east.produce(10)
        link.drain()
        assert len(west.messages()) == 2  # The children wait for the outcomes in their parent.
        commit(committed)
        abort(aborted)
    link.drain()
    assert len(west.messages()) == 15
    assert west.messages() == east.messages()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("meanwhile", ["takeover", "split"])
def test_request_that_stalls_in_the_peer_stores_nothing_twice(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    stale, sent, route = link.take_over(), east.produce(20), BatchRouter.route

    def stall(router: BatchRouter, batch: SourceBatch, header: BatchHeader) -> list[Publish]:
        monkeypatch.setattr(BatchRouter, "route", route)
        sent.extend(east.produce(20))
        if meanwhile == "split":
            west.split(0)
        else:
            link.take_over()
            link.drain()
        return route(router, batch, header)

    monkeypatch.setattr(BatchRouter, "route", stall)
    link.drain()
    assert (len(sent), west.messages()) == (40, by_key(sent))
    if meanwhile == "takeover":
        with east, pytest.raises(LeaseLost):
            stale.step()


@pytest.mark.nightly
def test_finished_streams_are_retired_and_accept_nothing(east: Site, west: Site, link: Link) -> None:
    sent = []
    for root in (0, 3, 6):
        sent += east.produce(20)
        east.split(root)
        sent += east.produce(20)
        east.merge(root + 1, root + 2)
    sent += east.produce(5)
    with east:
        assert retention.prune_topic(incarnation=east.topic.incarnation) == ()
        link.drain()
        assert len(retention.prune_topic(incarnation=east.topic.incarnation)) == 9
    with west:
        ((lineage_id, (version, state, *_)),) = sources.read_all(west.topic.incarnation).items()
        assert non_null(state).progress == LinkPosition({9: 5}, ((0, 9),))
        payload = encode_batch([Record("k", b"late")], published_at_ms=0)
        for segment_id, offset in ((0, 20), (9, 4), (9, 5)):  # Retired, repeated, and beyond the progress.
            late = Shipment(
                lineage_id, version, non_null(state), [SourceBatch(segment_id, offset, 0, payload)]
            )
            error = Rest(PEER_ROLE).error(
                "POST", f"{NAMESPACE}/orders/replication/messages", msgspec.msgpack.encode(late)
            )
            assert error == (409, "replication_conflict")
    assert west.messages() == by_key(sent)


def test_shipment_with_a_local_origin_or_endless_progress_is_rejected(west: Site, link: Link) -> None:
    link.drain()
    with west:
        ((lineage_id, (version, state, *_)),) = sources.read_all(west.topic.incarnation).items()
        endless = LinkPosition(dict.fromkeys(range(MAX_POSITION_ENTRIES + 1), 1))
        for change, expected in (
            ({"installationId": get_installation().installation_id}, (409, "replication_conflict")),
            ({"progress": endless}, (400, "malformed_body")),
        ):
            source = msgspec.to_builtins(state) | change
            body = msgspec.msgpack.encode(Shipment(lineage_id, version, source, []))
            assert Rest(PEER_ROLE).error("POST", f"{NAMESPACE}/orders/replication/messages", body) == expected


def test_source_belongs_to_one_role_and_forged_progress_hides_nothing(
    east: Site, west: Site, link: Link
) -> None:
    path = f"{NAMESPACE}/orders/replication"
    sent = east.produce(5)
    link.drain()
    sent += east.produce(10)
    with west:
        Rest().call("POST", f"{NAMESPACE}/orders/permissions/north", ["replicate"])
        ((lineage_id, (version, state, *_)),) = sources.read_all(west.topic.incarnation).items()
        ahead = msgspec.structs.replace(non_null(state), progress=LinkPosition({0: 15}))
        forged = msgspec.msgpack.encode(Shipment(lineage_id, version, ahead, []))
        opening = {"lineageId": lineage_id, "peerLineageId": get_installation().lineage_id}
        for suffix, body in (("open", opening), ("messages", forged)):
            assert Rest("north").error("POST", f"{path}/{suffix}", body) == (409, "replication_source_taken")
        rebind = "PUT", f"{path}/sources/{lineage_id}", {"role": "north"}
        assert Rest("north").error(*rebind) == (403, "forbidden")
        Rest().call(*rebind)
        Rest("north").call("POST", f"{path}/messages", forged)
    link.drain()
    assert link.row.state == "stopped"
    assert f"replication rebind {TOPIC.path} {lineage_id} {PEER_ROLE}" in link.row.reason

    admin = Admin(west.url, mint_token(role="admin"))
    admin.rebind_replication_source("public/default", lineage_id, PEER_ROLE)
    with pytest.raises(LeaseLost):  # East takes a new id, because the peer accepts no offset twice.
        link.step()
    link.take_over()
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(sent), {"forged": 0})
    with west:
        events = AuditEvent.objects.filter(action="replication.rebind", after__isnull=False).order_by("pk")
        assert list(events.values_list("after__role", flat=True)) == ["north", PEER_ROLE]


def test_producer_cannot_forge_or_block_an_origin_stream(east: Site, west: Site, link: Link) -> None:
    sent = east.produce(5)
    link.drain()
    origin = west.batches()[0].origin
    append(west, encode_batch([Record("k", b"forged", 10**9)], published_at_ms=0), producer=origin)
    with west:
        Rest().call("POST", f"{NAMESPACE}/orders/permissions/app", ["produce", "consume"])
        for suffix in ("open", "messages"):
            assert Rest("app").error("POST", f"{NAMESPACE}/orders/replication/{suffix}") == (403, "forbidden")
    sent += east.produce(5)
    link.drain()
    assert west.messages() == by_key([*sent, Message("k", b"forged")])
    assert [batch.origin for batch in west.batches()] == [origin, None, origin]


@pytest.mark.parametrize("limit", ["SCALABLE_MAX_MESSAGE_BYTES", "SCALABLE_MAX_FRAME_BYTES"])
def test_rejected_message_stops_only_its_stream_until_an_operator_acts(
    east: Site, west: Site, limit: str
) -> None:
    east.create_topic(2)
    link = east.replicate_to(west)
    stopped = [Message("x", value) for value in (b"a", b"1" * 5_000, b"b", b"2" * 5_000, b"c")]
    other = Message("k1", b"in the other segment")

    def resume(*, skip: bool) -> None:
        rules.resume(scope=TOPIC, peer="west", skip_rejected=skip)
        link.take_over()
        link.drain()

    with east:
        publish(name=TOPIC, messages=[NewMessage(Record(*each)) for each in (*stopped, other)])
        with override_settings(**{limit: 4_000}):
            link.drain()
            resume(skip=False)
            assert link.row.state == "stopped"
            assert "offset 1 of segment 0" in link.row.reason
            assert (west.messages(), link.gaps) == ([other, stopped[0]], {})
            resume(skip=True)
            assert "offset 3 of segment 0" in link.row.reason
        resume(skip=False)
    assert (west.messages(), link.gaps) == ([other, stopped[0], *stopped[2:]], {"skipped": 1})
    assert link.row.state == "replicating"


@pytest.mark.nightly
@pytest.mark.parametrize("for_all_readers", [False, True])
def test_corrupt_batch_can_be_skipped(east: Site, west: Site, link: Link, for_all_readers: bool) -> None:
    before, _, after = east.produce(3), east.produce(4), east.produce(5)
    with east:
        connection.cursor().execute(
            "UPDATE segment_batch SET payload = set_byte(payload, length(payload) - 1, 0) WHERE count = 4"
        )
        link.drain()
        assert "checksum" in link.row.reason
        assert west.messages() == by_key(before)
        assert "skip-corrupt TOPIC 0 3" in link.row.reason
        if for_all_readers:
            skip_corrupt_batch(name=TOPIC, segment_id=0, offset=3)
        else:
            rules.resume(scope=TOPIC, peer="west", skip_rejected=True)
    if not for_all_readers:
        link.take_over()
    link.drain()
    assert (west.messages(), link.gaps) == (by_key(before + after), {"skipped": 4})
    assert link.row.state == "replicating"


def test_url_that_leads_to_another_installation_stops_the_link(
    sites: Sites, east: Site, west: Site, link: Link
) -> None:
    other = sites.add("other")
    east.replicate_to(other)
    sent, west.handle = east.produce(3), other.serve
    link.drain()
    assert link.row.state == "stopped"
    assert "different installation" in link.row.reason
    west.handle = west.serve
    link.drain()
    assert (link.row.state, west.messages()) == ("replicating", by_key(sent))


@pytest.mark.nightly
def test_link_waits_for_the_peers_exclusive_producer(east: Site, west: Site, link: Link) -> None:
    sent = east.produce(1)
    link.drain()
    incarnation, applicant = (
        west.topic.incarnation,
        Applicant(AccessMode.EXCLUSIVE, None, "r", "p", "p", None),
    )
    with west, override_settings(SCALABLE_NODE_TIMEOUT_SECONDS=3_600):
        ticket = producers.acquire(incarnation=incarnation, applicant=applicant)
    later = east.produce(3)
    link.drain()
    assert (west.messages(), link.row.state) == (sent, "stopped")
    assert "exclusive access" in link.row.reason

    with west:
        producers.release(incarnation=incarnation, segment_id=None, ticket=ticket)
    link.drain()
    assert west.messages() == by_key(sent + later)


@pytest.mark.nightly
def test_encrypted_batch_waits_until_the_peer_has_one_segment(east: Site, west: Site) -> None:
    east.create_topic(1)
    west.create_topic(2)
    link = east.replicate_to(west)
    for count in (1, 2):
        metadata = b64encode(Encryption(num_messages_in_batch=count).SerializeToString()).decode()
        record = Record("k", b"%d" % count, properties={reserved.ENCRYPTION: metadata})
        append(east, encode_batch([record], published_at_ms=1))
    link.drain()
    assert (west.messages(), link.row.state) == ([Message("k", b"1")], "stopped")
    assert "encrypted batch" in link.row.reason

    west.merge(0, 1)
    link.take_over()
    link.drain()
    assert west.messages() == [Message("k", b"1"), Message("k", b"2")]


@pytest.mark.nightly
def test_suggested_rebind_command_quotes_its_names(west: Site) -> None:
    path, role = f"{NAMESPACE}/sales%20%26%20returns", "it's north"
    with west:
        opening = {"lineageId": "0123456789abcdef", "peerLineageId": get_installation().lineage_id}
        Rest().call("PUT", path)
        Rest().call("POST", f"{path}/permissions/it's%20north", ["replicate"])
        Rest().call("POST", f"{path}/replication/open", opening)
        error = Rest(role).call("POST", f"{path}/replication/open", opening).json()

    command = f"{error['reason']} {error['hint']}".split("`")[1]
    assert shlex.split(command)[3:] == ["public/default/sales & returns", "0123456789abcdef", role]
