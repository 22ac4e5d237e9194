"""The routes and request types that several subjects share, including pagination."""

from collections.abc import Callable, Sequence, Sized
from typing import Annotated, TypeVar

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core import parsing
from scalable.api.core.parsing import Query
from scalable.domain.access import Permission, Subject
from scalable.domain.attached.topics import PulsarId
from scalable.domain.errors import (
    CredentialUnreadable,
    NotAllowedByCluster,
    PulsarChangeIgnored,
    PulsarOutcomeUnknown,
    PulsarRefused,
    PulsarUnavailable,
    TopicDeleted,
)
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.stats import MAX_WINDOW_MS, TimeRange
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata.access import TopicSelector
from scalable.node.cpu_accounting import REST_REQUEST_US
from scalable.node.limits import Throttle
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.services import dependents
from scalable.wire import rest
from scalable.wire.frames import Publish
from scalable.wire.records.batch import Record
from scalable.wire.records.header import decode_header

TOPICS = "admin/v2/scalable"
TOPIC = f"{TOPICS}/<str:tenant>/<str:namespace>/<str:topic>"
SUBSCRIPTION = f"{TOPIC}/subscriptions/<str:subscription>"
TENANT = "admin/v2/tenants/<str:tenant>"
NAMESPACE = "admin/v2/namespaces/<str:tenant>/<str:namespace>"

TOTAL_HEADER = "X-Scalable-Total"

BACKEND_ERRORS = (NotAllowedByCluster, CredentialUnreadable, PulsarRefused, PulsarUnavailable, TopicDeleted)
"""The errors of an endpoint that calls the cluster of an attached topic."""
BACKEND_CHANGE_ERRORS = (*BACKEND_ERRORS, PulsarOutcomeUnknown, PulsarChangeIgnored)

MAX_BIGINT = 2**63 - 1
MAX_PAGE = 1_000
MAX_NAMES_PAGE = 10_000
Identifier = Annotated[int, Meta(ge=0, le=MAX_BIGINT)]
TimeMs = parsing.TimeMs
PageSize = Annotated[int, Meta(ge=1, le=MAX_PAGE)]
FilterText = Annotated[str, Meta(max_length=1024, pattern=r"^[^\x00]*$")]
"""A filter value. PostgreSQL text cannot contain NUL."""
NamespaceText = Annotated[str, Meta(max_length=511, pattern=r"^[^\x00]*$")]
SegmentIdText = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,18})(?!\n)$")]

_Item = TypeVar("_Item")
_Json = TypeVar("_Json")


class EpochQuery(Query):
    """With `expectedEpoch`, the request fails if the layout has a different epoch."""

    expected_epoch: Identifier | UnsetType = UNSET

    @property
    def epoch(self) -> int | None:
        return None if self.expected_epoch is UNSET else self.expected_epoch


class CreateOnlyQuery(Query):
    """With `createOnly`, the request fails instead of keeping or replacing what exists."""

    create_only: bool = False


class PreviewQuery(Query):
    preview: bool = False


class TimeRangeQuery(Query):
    """The time range lasts `windowSeconds` and ends at `toMs`, or else now."""

    window_seconds: Annotated[int, Meta(ge=1, le=MAX_WINDOW_MS // 1000)] = 3_600
    to_ms: TimeMs | None = None

    @property
    def window(self) -> TimeRange:
        return TimeRange(self.window_seconds * 1000, self.to_ms)


class PageQuery(Query):
    """The parameters of every paginated list."""

    limit: PageSize = 100
    offset: Identifier = 0

    @property
    def fetch_limit(self) -> int:
        """The number of items to fetch. The extra item shows whether another page follows."""
        return self.limit + 1

    def page(self, items: Sequence[_Item], serialize: Callable[[_Item], _Json]) -> list[_Json]:
        """Serialize the page, given up to `fetch_limit` items."""
        return [serialize(item) for item in items[: self.limit]]

    def next_offset(self, items: Sized) -> int | None:
        """Return the offset of the next page, or None on the last one."""
        return find_next_offset(items, limit=self.limit, offset=self.offset)


def find_next_offset(items: Sized, *, limit: int, offset: int) -> int | None:
    """Return the offset of the next page, given up to `limit + 1` items. Return None on the last page."""
    return offset + limit if len(items) > limit else None


class TopicSelectorQuery(PageQuery):
    """`topic` takes precedence over `namespace`. `search` matches part of a topic's name or full name."""

    topic: Annotated[str, Meta(max_length=1024)] = ""
    namespace: NamespaceText = ""
    search: NamespaceText = ""

    def to_selector(self) -> TopicSelector:
        topic = TopicName.resolve(self.topic) if self.topic else None
        namespace = NamespaceName.parse(self.namespace) if self.namespace else None
        return TopicSelector(topic, namespace, self.search)


def serialize_pulsar_id(pulsar_id: PulsarId | None) -> rest.PulsarLocation:
    return {"pulsarId": str(pulsar_id)} if pulsar_id else {}


def spend_on_records(throttle: Throttle, records: Sequence[Record], *, max_value_bytes: int) -> None:
    """Count the records of a JSON response towards the delivery rates."""
    size_bytes = 0
    for record in records:
        size_bytes += len(record.key or "")
        size_bytes += min(len(record.value or b""), max_value_bytes)
        if record.properties:
            size_bytes += sum(len(name) + len(value) for name, value in record.properties.items())

    throttle.spend(len(records), size_bytes)


def count_stored(
    topic: TopicName,
    incarnation: int,
    batches: Sequence[Publish],
    writer: Subject,
    permission: Permission = Permission.PRODUCE,
) -> None:
    """Add the batches that a request has stored to the statistics, and note who wrote them."""
    if batches:
        dependents.writes.note(incarnation, writer, permission)

    def count() -> None:
        sampler.work.add(incarnation, "rest", REST_REQUEST_US)
        for batch in batches:
            sampler.count_in(topic, incarnation, batch, decode_header(batch.batch), "rest")

    node.call_on_loop(count)  # The sampler is not thread-safe.


def serialize_key_range(key: KeyRange) -> rest.KeyRange:
    start, end = key.hashes
    return {"segmentId": key.segment_id, "hashes": {"start": start, "end": end}}
