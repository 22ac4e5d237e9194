"""Read a topic through the REST API, independently of the consumers under test."""

from scalable.client import Admin
from scalable.wire.records.batch import Record, decode_batch
from tests.support.values import non_null


def stored_records(admin: Admin, topic: str) -> list[Record]:
    """Return all records in offset order, parent segments first."""
    segments = admin.get_positions(topic)["segments"]
    return [
        record for segment_id in sorted(segments, key=int) for record in _segment(admin, topic, segment_id)
    ]


def _segment(admin: Admin, topic: str, segment_id: str) -> list[Record]:
    records, offset, end = [], 0, 1
    while offset < end:
        page = admin.read_batches(topic, int(segment_id), offset=offset)
        records += [record for _, batch in page.batches for record in decode_batch(batch)]
        if page.next_offset == offset:  # An open transaction hides the rest.
            break
        offset, end = page.next_offset, page.end_offset
    return records


def values_by_key(records: list[Record]) -> dict[str | None, list[bytes]]:
    found: dict[str | None, list[bytes]] = {}
    for record in records:
        found.setdefault(record.key, []).append(non_null(record.value))
    return found


def active_ids(admin: Admin, topic: str) -> list[int]:
    segments = admin.get_topic(topic)["segments"].values()
    active = [segment for segment in segments if segment["state"] == "ACTIVE"]
    return [each["segmentId"] for each in sorted(active, key=lambda each: each["hashRange"]["start"])]
