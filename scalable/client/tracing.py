"""Pass OpenTelemetry's trace context in message properties, following its messaging conventions.

The SDK never imports OpenTelemetry first. It traces once the application has set a tracer provider.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import TYPE_CHECKING

from scalable.domain.names import TopicName

if TYPE_CHECKING:
    from opentelemetry.trace import Link, Span, Tracer, TracerProvider

SYSTEM = "scalable_topics"
_UNTRACED = nullcontext()

Attributes = dict[str, str | int]


def find_tracer() -> Tracer | None:
    """Return the SDK's tracer, or None if the application does not use OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import trace

    return _get_tracer(trace.get_tracer_provider())


@lru_cache(1)
def _get_tracer(provider: TracerProvider) -> Tracer | None:
    from opentelemetry import trace

    is_unused = isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider)
    return None if is_unused else provider.get_tracer("scalable.client")


def inject(properties: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Add the current trace context to the properties of a message for later, unless they have one."""
    if find_tracer() is None or find_link(properties) is not None:
        return properties

    from opentelemetry import propagate

    carrier = dict(properties or {})
    propagate.inject(carrier)
    return carrier or properties


def find_link(properties: Mapping[str, str] | None) -> Link | None:
    """Return a link to the span in which a message was created, if its properties name one."""
    if not properties:
        return None

    from opentelemetry import context, propagate, trace

    message_context = propagate.extract(properties, context.Context())
    span_context = trace.get_current_span(message_context).get_span_context()
    return trace.Link(span_context) if span_context.is_valid else None


def describe_operation(operation: str, topic: TopicName, client: str) -> Attributes:
    return {
        "messaging.system": SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic.path,
        "messaging.client.id": client,
    }


def describe_position(segment_id: int, offset: int) -> Attributes:
    return {
        "messaging.destination.partition.id": str(segment_id),
        "messaging.message.id": f"{segment_id}:{offset}",
    }


def record_error(span: Span, error: BaseException) -> None:
    from opentelemetry.trace import StatusCode

    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(StatusCode.ERROR, str(error))


def trace_processing(
    topic: TopicName,
    properties: Mapping[str, str],
    segment_id: int,
    offset: int,
    *,
    client: str,
    subscription: str,
) -> AbstractContextManager[None]:
    """Return a context manager that runs its block in a message's `process` span."""
    tracer = find_tracer()
    if tracer is None:
        return _UNTRACED

    attributes = describe_operation("process", topic, client) | describe_position(segment_id, offset)
    attributes["messaging.destination.subscription.name"] = subscription
    return _process_span(tracer, f"process {topic.path}", properties, attributes)


@contextmanager
def _process_span(
    tracer: Tracer, name: str, properties: Mapping[str, str], attributes: Attributes
) -> Iterator[None]:
    from opentelemetry import context, propagate, trace

    link = find_link(properties)
    outer_span = trace.get_current_span()
    message_context = propagate.extract(properties, context.get_current())
    # Inside another span, the conventions only link to the producer.
    if outer_span.get_span_context().is_valid:
        message_context = trace.set_span_in_context(outer_span, message_context)

    token = context.attach(message_context)  # This also passes on the baggage.
    try:
        with tracer.start_as_current_span(
            name, kind=trace.SpanKind.CONSUMER, attributes=attributes, links=[link] if link else []
        ) as span:
            try:
                yield
            except Exception as error:
                record_error(span, error)
                raise
    finally:
        context.detach(token)
