"""The OpenTelemetry span of one call that sends messages."""

import asyncio
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from scalable.client import tracing
from scalable.client.interrupts import raise_if_interrupted
from scalable.client.producer.batches import Entry, MessageId, Submitted
from scalable.client.producer.buffer import BatchResults
from scalable.client.producer.receipts import peek_error
from scalable.client.producer.validation import MessageLimits, make_entry
from scalable.domain.errors import BatchInvalid, MessageTooLarge, TooManyProperties
from scalable.domain.names import TopicName

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer


@contextmanager
def trace_send(
    tracer: Tracer, entries: Submitted, handle: Any, *, topic: TopicName, client: str, limits: MessageLimits
) -> Iterator[None]:
    """Start a `send` span for the entries that the block queues. It ends with their receipt.

    A message that already has a trace context keeps it, and the span links to it.
    """
    from opentelemetry import propagate, trace

    links = {entry: tracing.find_link(entry.properties) for entry in entries if isinstance(entry, Entry)}
    untraced_entries = [entry for entry, link in links.items() if link is None]

    attributes = tracing.describe_operation("send", topic, client)
    is_batch = isinstance(handle, BatchResults)
    if is_batch:
        attributes["messaging.batch.message_count"] = handle.remaining
    # OpenTelemetry uses PRODUCER for a span whose context travels in the messages, and CLIENT otherwise.
    span = tracer.start_span(
        f"send {topic.path}",
        kind=trace.SpanKind.PRODUCER if untraced_entries else trace.SpanKind.CLIENT,
        attributes=attributes,
        links=[link for link in links.values() if link is not None],
    )

    carrier: dict[str, str] = {}
    propagate.inject(carrier, trace.set_span_in_context(span))
    added_bytes = sum(_add_properties(entry, carrier, limits) for entry in untraced_entries)
    if is_batch:
        handle.remaining_bytes += added_bytes

    try:
        yield
    except BaseException as error:
        tracing.record_error(span, error)
        span.end()
        raise

    future = handle.future if is_batch else handle
    try:
        future.add_done_callback(partial(_end, span))
    except RuntimeError as error:  # An exiting interpreter cannot start the producer's callback thread.
        span.end()
        raise_if_interrupted(error)


def _add_properties(entry: Entry, properties: Mapping[str, str], limits: MessageLimits) -> int:
    """Add the trace context to an entry, and return by how many bytes the entry has grown.

    A message that the context would take over a limit is sent without it.
    """
    try:
        traced_entry = make_entry(limits, None, entry.key, entry.value, {**entry.properties, **properties})
    except BatchInvalid, MessageTooLarge, TooManyProperties:
        return 0

    added_bytes = traced_entry.size - entry.size
    entry.properties = traced_entry.properties
    entry.size = traced_entry.size
    return added_bytes


def _end(span: Span, future: asyncio.Future[Any] | Future[Any]) -> None:
    """End a span with the call's error, or with the position of its message if it had only one."""
    if not future.cancelled():
        if (error := peek_error(future)) is not None:
            tracing.record_error(span, error)
        elif isinstance(message_id := future.result(), MessageId):
            span.set_attributes(tracing.describe_position(message_id.segment_id, message_id.offset))
    span.end()
