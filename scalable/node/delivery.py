"""The stages that every message passes on its way to a consumer.

Streams, queues, Pulsar's ordered consumers and REST each choose their next batches in their own way. All else
is the same for them, and lives in `DeliveryStages` so that no read path can forget it:

1. Wait while the subscription is paused or a rate limit is reached.
2. Load the payloads that are stored in Pulsar.
3. Find the *covered* messages, which this subscription must not get. A replica has acknowledged them, or they
   were redriven for another subscription.
4. Count what was sent, for the rate limits and the statistics, and note who has read the topic.

A read path implements `Read`. The stages call its `fetch`, *prepare* each batch with stages 2 and 3, and pass
the results to its `assemble`. See docs/design/ordered-delivery.md#delivery-stages.

Terms:

* A *replica* is the same subscription on another installation. The *filter* finds what it has acknowledged.
* A *redrive* publishes dead letters to their topic again, usually only for the subscription where they
  failed. The batch's `target` names that subscription.
* A *page* (`ReadResult`) has consecutive batches of one segment, and the offset at which to continue.
* A `Budget` limits how much one step decodes. When it is spent, the read returns what it has so far.
* A *service call* (`node.call`) runs on a thread. Queries must run there, and not on the event loop.
* An *incarnation* is a topic's id. A topic that is deleted and created again gets a new one.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar

from django.conf import settings

from scalable.domain.access import Subject
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.usage import LoadSource
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.cpu_accounting import DELIVERY_COSTS
from scalable.node.fairness import Reservation
from scalable.node.limits import Throttle
from scalable.node.rate_limits import Allowance
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.services import audited_reads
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
"""A page or an error for each request of a `PageRead`, in the order of the requests."""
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
        *,
        subject: Subject | None = None,
    ) -> None:
        self._reader = subject and audited_reads.Reader.connected_as(subject)
        """The connected consumer. The REST view records its own readers."""
        self._topic = topic
        self._incarnation = incarnation
        self._subscription = subscription
        self._source = source
        """The kind of consumer, under which the statistics and the node's load count the deliveries."""

        self._replicated = subscription if subscription and subscription.replicated else None
        """The subscription if it has replicas, and otherwise None."""
        self.is_filtered = self._replicated is not None
        """Whether the batches of a shared read or of the tail cache must pass `filter_pages`."""
        self._throttle = Throttle.for_delivery(topic)

    @property
    def is_paused(self) -> bool:
        return self._subscription is not None and self._subscription.subscription_id in node.paused

    @property
    def is_limited(self) -> bool:
        """Whether the subscription has a rate limit of its own, for which it is worth cutting batches."""
        return self._allowance is not None

    @property
    def rate_limit(self) -> int | None:
        """The subscription's own limit, in messages per second."""
        return allowance.messages_per_second if (allowance := self._allowance) else None

    @property
    def _allowance(self) -> Allowance | None:
        return node.rate_limits.find(self._subscription.subscription_id) if self._subscription else None

    async def wait_for_room(self) -> None:
        """Wait for the end of a pause, and then until the rate limits allow a delivery."""
        if self._subscription is not None and self.is_paused:
            await node.paused.wait_until_resumed(self._subscription.subscription_id)
        if not self._throttle.is_open:
            await self._throttle.wait()
        if allowance := self._allowance:
            await allowance.wait(self)

    def measure_room(self) -> tuple[int, int]:
        """Return the messages and bytes after which a delivery should end. Both are at least 1."""
        messages, size_bytes = self._throttle.measure_room()
        if allowance := self._allowance:
            messages = min(messages, allowance.share_messages)
        return messages, size_bytes

    async def read(
        self,
        read: Read[B, T],
        memory: Reservation | None = None,
        *,
        timeout_seconds: float = inf,
        shared: bool = False,
    ) -> T:
        """Fetch batches, load their payloads, filter them, and return the result of `read.assemble`.

        This takes one service call, unless a payload is stored in Pulsar.

        Args:
            read: Chooses the batches and builds the result.
            memory: The caller's reservation for the result. It is released before a wait for Pulsar, so that
                an outage of Pulsar does not use up the memory for the client's other topics.
            timeout_seconds: How long to wait for Pulsar. A batch that is late gets an `error`.
            shared: Whether the result also serves other subscriptions. It is then not filtered, and each
                subscription calls `filter_pages` for itself.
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
        # `prepared` is lazy, so the filter's queries run inside `assemble`, which then needs a thread.
        if self.is_filtered and not shared:
            return await node.call(read.assemble, prepared)
        return read.assemble(prepared)

    async def filter_pages(self, read: PageRead, keys: Collection[KeyRange]) -> Pages:
        """Return the pages that `read` already has, without this subscription's covered messages.

        `keys` are the key ranges that the consumer reads. The filter can ignore the messages of other keys.
        """
        # These batches have their payloads already, so they need no entries from Pulsar.
        return await node.call(read.assemble, self._prepare(read.list_batches(), {}, keys=keys))

    def excludes(self, batch: StoredBatch | ClaimedBatch) -> bool:
        """Return whether a batch was redriven for another subscription. This needs no query."""
        # The statement that claims a queue's batches has already left out those of other subscriptions.
        if isinstance(batch, ClaimedBatch) or batch.target is None:
            return False
        return self._subscription is None or batch.target != self._subscription.name

    def record(self, sent: Sequence[Sent], *, has_limit_changed: bool = False) -> None:
        """Count a delivery towards the rate limits and the statistics.

        A delivery whose size was chosen for another `rate_limit` does not count towards the new one.
        """
        self._spend(sent, has_limit_changed=has_limit_changed)
        self._count(sent)
        if self._reader:
            audited_reads.deliveries.note(self._reader, self._topic, self._incarnation)

    def serve_request(self, segment_id: int, offset: int, *, max_bytes: int, max_batches: int) -> ReadResult:
        """Return the page at an offset for a REST request, and count it as delivered.

        This blocks the request's thread. Raises Throttled at a rate limit, or the error of reading the page.
        """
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
            node.call_on_loop(self._count, sent)  # Unlike the rate limits, the statistics have no lock.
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
        """Yield each batch with its payload and its covered offsets, until the filter's budget is spent.

        `entries` has the payloads that were downloaded from Pulsar. A batch whose payload cannot be loaded is
        yielded with its error. For a `shared` read, nothing is covered. See `filter_pages` for `keys`.
        """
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

    def _spend(self, sent: Sequence[Sent], *, has_limit_changed: bool = False) -> None:
        """Count a delivery towards the rate limits."""
        _, messages, sizes = zip(*sent, strict=True)
        self._throttle.spend(sum(messages), sum(sizes))
        if not has_limit_changed and (allowance := self._allowance):
            allowance.spend(self, sum(messages))

    def _count(self, sent: Sequence[Sent]) -> None:
        """Add a delivery to the topic's statistics and to the estimate of this node's CPU work."""
        sampler.work.add(self._incarnation, *DELIVERY_COSTS[self._source])
        for segment_id, messages, size_bytes in sent:
            if self._source == "queues":
                sampler.work.add_claim(self._incarnation, messages)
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
    """The `Read` of streams and REST. It returns a page or an error for each request, in order.

    Once `max_bytes` or `max_batches` is reached, the remaining requests get no page at all.

    Covered messages leave gaps, which readers pass like those of aborted transactions.
    """

    topic: TopicName
    incarnation: int
    requests: Sequence[ReadRequest]
    max_bytes: int
    max_batches: int
    pages: Pages = ()
    """The unfiltered pages. `fetch` sets them, unless the caller already has them in memory."""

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
        """Return the batches of all pages in one list, each with its segment id."""
        batches = []
        # Not strict: the last requests have no page if the read has reached its limits.
        for request, page in zip(self.requests, self.pages, strict=False):
            if isinstance(page, ReadResult):
                batches += [(request.segment_id, batch) for batch in page.batches]
        return batches

    def assemble(self, prepared: Iterator[Prepared[StoredBatch]]) -> list[ReadResult | ScalableError]:
        """Divide the prepared batches into their pages again, and remove the covered messages.

        A page whose first batch is unreadable becomes that batch's error. The last pages are left out once
        the filter's budget, or the budget for cutting batches, is spent.
        """
        pages: list[ReadResult | ScalableError] = []
        budget = Budget()
        # Not strict: the last requests have no page if the read has reached its limits.
        for request, page in zip(self.requests, self.pages, strict=False):
            if isinstance(page, ScalableError) or not page.batches:
                pages.append(page)
                continue
            if budget.is_spent:
                break

            # `prepared` has the batches of all pages in order, so the next ones belong to this page.
            prepared_batches = list(islice(prepared, len(page.batches)))
            if not prepared_batches:  # The filter has spent its budget before this page.
                break

            if first_error := prepared_batches[0].error:
                pages.append(first_error)
            else:
                pages.append(self._build_page(request.offset, page, prepared_batches, budget))
        return pages

    def _build_page(
        self, offset: int, page: ReadResult, prepared: Sequence[Prepared[StoredBatch]], budget: Budget
    ) -> ReadResult:
        """Return a page without its covered messages. `offset` is where the reader has asked to start.

        A partly covered batch is *cut* into a new batch for each run of uncovered messages. For example, a
        batch with the offsets 10 to 19, of which 13 and 14 are covered, becomes 10 to 12 and 15 to 19.

        The page ends early at a batch that is unreadable or missing from `prepared`, when the `budget` for
        cutting is spent, or when cutting has produced `max_batches`. Its `next_offset` then points there.
        """
        batches: list[StoredBatch] = []
        handled_count = 0
        for batch, covered, error in prepared:
            # The first batch is handled whatever the budget, so that the reader makes progress.
            if error or (handled_count and budget.is_spent):
                break

            handled_count += 1
            if not covered:
                batches.append(batch)
                continue

            uncovered = subtract_ranges([(batch.base_offset, batch.base_offset + batch.count)], covered)
            # A read can start within a batch. The reader has already passed the runs that end before that.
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
