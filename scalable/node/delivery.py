"""The stages that every message passes on its way to a consumer.

Streams, queues, Pulsar's ordered consumers and REST each choose their next batches in their own way. All else
is the same for them, and lives in `DeliveryStages` so that no read path can forget it:

1. Wait while the subscription is paused or a rate limit is reached.
2. Load the payloads that are stored in Pulsar.
3. Find the *covered* messages, which this subscription must not get. A replica has acknowledged them, or they
   were redriven for another subscription.
4. Count what was sent, for the rate limits and the statistics.

A read path implements `Read`. The stages call its `fetch`, *prepare* each batch with stages 2 and 3, and pass
the results to its `assemble`. See docs/design/delivery.md.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar

from django.conf import settings

from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.usage import LoadSource
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.fairness import Reservation
from scalable.node.limits import Throttle
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.node.work import DELIVERY_COSTS
from scalable.services.messages import streams
from scalable.services.replication.progress import DeliveryFilter, cut_batch
from scalable.storage.pulsar import payloads
from scalable.storage.pulsar.downloader import Entries
from scalable.storage.types import ClaimedBatch, EntryLocation, ReadRequest, ReadResult, StoredBatch
from scalable.utils.budget import Budget

B = TypeVar("B", StoredBatch, ClaimedBatch)
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Pages = Sequence[ReadResult | ScalableError]
Sent = tuple[int, int, int]
"""A segment id, and the messages and bytes that a consumer got from it."""


class Prepared(NamedTuple, Generic[B]):
    """A batch with its payload, or the `error` that makes it unreadable.

    The `covered` offsets must not be delivered. They were acknowledged on another installation, or
    redriven for another subscription.
    """

    batch: B
    covered: Ranges = ()
    error: ScalableError | None = None


class Read(Protocol[B, T_co]):
    """What is specific to a read path: which batches come next, and the form in which it sends them."""

    def fetch(self) -> Sequence[tuple[int, B]]:
        """Query the database. Return each batch with its segment id."""

    def assemble(self, prepared: Iterator[Prepared[B]]) -> T_co:
        """Build the result, which must not be None. It may use the database only for covered offsets.

        `prepared` follows the order of `fetch`. It ends early if filtering has used up its budget.
        """


class DeliveryStages:
    """One consumer's pause, rate limits, payloads, filters and statistics.

    A session calls `wait_for_room`, `read` and `record` in a loop. A pause can begin during any wait, so the
    session checks `is_paused` again just before it sends. A REST request calls `serve_request`.
    """

    def __init__(
        self,
        topic: TopicName,
        incarnation: int,
        subscription: SubscriptionRecord | None,
        source: LoadSource = "segments",
    ) -> None:
        self._topic = topic
        self._incarnation = incarnation
        self._subscription = subscription
        self._source = source

        self._replicated = subscription if subscription and subscription.replicated else None
        self.is_filtered = self._replicated is not None
        """Whether the batches of a shared read or of the tail cache must pass `filter_pages`."""
        self._throttle = Throttle.for_delivery(topic)

    @property
    def is_paused(self) -> bool:
        return self._subscription is not None and self._subscription.subscription_id in node.paused

    async def wait_for_room(self) -> None:
        """Wait for the end of a pause, and then until the rate limits allow a delivery."""
        if self._subscription is not None and self.is_paused:
            await node.paused.wait_until_resumed(self._subscription.subscription_id)
        if not self._throttle.is_open:
            await self._throttle.wait()

    def measure_room(self) -> tuple[int, int]:
        """Return the messages and bytes after which a delivery should end. Both are at least 1."""
        return self._throttle.measure_room()

    async def read(
        self,
        read: Read[B, T],
        memory: Reservation | None = None,
        *,
        timeout_seconds: float = inf,
        shared: bool = False,
    ) -> T:
        """Fetch batches, load their payloads and filter them. Without Pulsar, this is one service call.

        It releases `memory` before it waits for Pulsar, whose outage must not stop the role's other topics.
        A `shared` read also serves other subscriptions, so it is not filtered.
        """
        fetched, result = await node.call(self._fetch_and_try_to_finish, read, shared)
        if result is not None:
            return result

        if memory is not None:
            memory.release()
        return await self.finish(read, fetched, timeout_seconds=timeout_seconds, shared=shared)

    async def finish(
        self,
        read: Read[B, T],
        fetched: Sequence[tuple[int, B]],
        *,
        timeout_seconds: float,
        shared: bool = False,
    ) -> T:
        """Like `read`, for batches that are already fetched."""
        timeout_seconds = min(timeout_seconds, settings.SCALABLE_PULSAR_TIMEOUT_SECONDS)
        entries = await payloads.download_async(_locations(fetched), timeout_seconds=timeout_seconds)

        prepared = self._prepare(fetched, entries, shared=shared)
        # The filter queries the database while `assemble` iterates over the batches.
        if self.is_filtered and not shared:
            return await node.call(read.assemble, prepared)
        return read.assemble(prepared)

    async def filter_pages(self, read: "PageRead", keys: Collection[KeyRange]) -> Pages:
        """Filter pages that are in memory. The filter can ignore the messages outside the `keys`."""
        return await node.call(read.assemble, self._prepare(read.list_batches(), {}, keys=keys))

    def excludes(self, batch: StoredBatch | ClaimedBatch) -> bool:
        """Return whether a batch was redriven for another subscription. This needs no query."""
        if isinstance(batch, ClaimedBatch) or self._subscription is None:  # A claim has passed such batches.
            return False
        return self._subscription.excludes(batch.target)

    def record(self, sent: Sequence[Sent]) -> None:
        """Count a delivery towards the rate limits and the statistics."""
        self._spend(sent)
        self._count(sent)

    def serve_request(self, segment_id: int, offset: int, *, max_bytes: int, max_batches: int) -> ReadResult:
        """Run all stages for one page, in a request's thread. Raises Throttled or the page's error."""
        self._throttle.admit()
        room_messages, room_bytes = self.measure_room()
        requests = [ReadRequest(segment_id, offset, room_messages)]
        read = PageRead(self._topic, self._incarnation, requests, min(max_bytes, room_bytes), max_batches)

        fetched = read.fetch()
        entries = payloads.download(_locations(fetched))
        (page,) = read.assemble(self._prepare(fetched, entries))
        if isinstance(page, ScalableError):
            raise page

        if page.batches:
            skipped_count = max(0, offset - page.batches[0].base_offset)  # The read may start within a batch.
            messages = sum(batch.count for batch in page.batches) - skipped_count
            size_bytes = sum(len(batch.payload) for batch in page.batches)

            sent = [(segment_id, messages, size_bytes)]
            self._spend(sent)
            node.call_on_loop(self._count, sent)
        return page

    def _fetch_and_try_to_finish(
        self, read: Read[B, T], shared: bool
    ) -> tuple[Sequence[tuple[int, B]], T | None]:
        """Return the fetched batches, and the read's result unless it must wait for payloads from Pulsar."""
        fetched = read.fetch()
        if _locations(fetched):
            return fetched, None

        prepared = self._prepare(fetched, {}, shared=shared)
        return fetched, read.assemble(prepared)

    def _prepare(
        self,
        fetched: Sequence[tuple[int, B]],
        entries: Entries,
        *,
        shared: bool = False,
        keys: Collection[KeyRange] = (),
    ) -> Iterator[Prepared[B]]:
        """Yield each batch with its payload and its covered offsets, until the filter's budget is spent."""
        replica_filter = None
        if self._replicated and not shared:
            replica_filter = DeliveryFilter(self._replicated, fetched, keys)

        for segment_id, batch in fetched:
            if not shared and self.excludes(batch):
                all_offsets = batch.base_offset, batch.base_offset + batch.count
                yield Prepared(batch, covered=(all_offsets,))
                continue

            try:
                loaded_batch = payloads.fill(segment_id, batch, entries)
            except ScalableError as error:
                yield Prepared(batch, error=error)
            else:
                covered = replica_filter.find_covered(segment_id, loaded_batch) if replica_filter else ()
                yield Prepared(loaded_batch, covered)

            if replica_filter and replica_filter.budget.is_spent:
                return

    def _spend(self, sent: Sequence[Sent]) -> None:
        _, messages, sizes = zip(*sent, strict=True)
        self._throttle.spend(sum(messages), sum(sizes))

    def _count(self, sent: Sequence[Sent]) -> None:
        sampler.work.add(*DELIVERY_COSTS[self._source])
        for segment_id, messages, size_bytes in sent:
            if self._source == "queues":
                sampler.work.add_claim(messages)
            sampler.count_out(
                self._topic,
                self._incarnation,
                segment_id,
                messages=messages,
                size=size_bytes,
                source=self._source,
            )


def _locations(fetched: Iterable[tuple[int, StoredBatch | ClaimedBatch]]) -> list[EntryLocation]:
    """Return the distinct locations of the payloads that must be loaded from Pulsar."""
    return list(dict.fromkeys(batch.location for _, batch in fetched if batch.location))


@dataclass(slots=True)
class PageRead:
    """Reads a page or an error per request, for streams and REST. The limits can leave out the last ones.

    Covered messages leave gaps, which readers pass like those of aborted transactions.
    """

    topic: TopicName
    incarnation: int
    requests: Sequence[ReadRequest]
    max_bytes: int
    max_batches: int
    pages: Pages = ()

    def fetch(self) -> list[tuple[int, StoredBatch]]:
        self.pages = streams.read_index(
            name=self.topic,
            incarnation=self.incarnation,
            requests=self.requests,
            max_bytes=self.max_bytes,
            max_batches=self.max_batches,
        )
        return self.list_batches()

    def list_batches(self) -> list[tuple[int, StoredBatch]]:
        batches = []
        for request, page in zip(self.requests, self.pages, strict=False):
            if isinstance(page, ReadResult):
                batches += [(request.segment_id, batch) for batch in page.batches]
        return batches

    def assemble(self, prepared: Iterator[Prepared[StoredBatch]]) -> list[ReadResult | ScalableError]:
        """Rebuild the pages from the prepared batches. Leave out the last pages if a budget is spent."""
        pages: list[ReadResult | ScalableError] = []
        budget = Budget()
        for request, page in zip(self.requests, self.pages, strict=False):
            if isinstance(page, ScalableError) or not page.batches:
                pages.append(page)
                continue
            if budget.is_spent:
                break

            prepared_batches = list(islice(prepared, len(page.batches)))
            if not prepared_batches:
                break

            if first_error := prepared_batches[0].error:
                pages.append(first_error)
            else:
                pages.append(self._build_page(request.offset, page, prepared_batches, budget))
        return pages

    def _build_page(
        self, offset: int, page: ReadResult, prepared: Sequence[Prepared[StoredBatch]], budget: Budget
    ) -> ReadResult:
        """Return a page without its covered messages. A batch becomes one for each run of the other messages.

        The page ends before the first batch that is unreadable, unprepared or beyond the budget for cutting.
        """
        batches: list[StoredBatch] = []
        handled_count = 0
        for batch, covered, error in prepared:
            if error or (handled_count and budget.is_spent):
                break

            handled_count += 1
            if not covered:
                batches.append(batch)
                continue

            uncovered = subtract_ranges([(batch.base_offset, batch.base_offset + batch.count)], covered)
            runs = [range(first, end) for first, end in uncovered if end > offset]
            if runs:
                budget.charge(batch.payload)
                batches += cut_batch(batch, runs[: self.max_batches])

            if len(batches) >= self.max_batches:  # The next page may start within this stored batch.
                next_offset = batches[-1].base_offset + batches[-1].count
                return replace(page, batches=tuple(batches), next_offset=next_offset)

        is_cut_short = handled_count < len(page.batches)
        next_offset = page.batches[handled_count].base_offset if is_cut_short else page.next_offset
        return replace(page, batches=tuple(batches), next_offset=next_offset)
