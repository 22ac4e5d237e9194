"""OpenTelemetry's trace context passes from producers to consumers."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncTransactionClient,
    BatchInvalid,
    Producer,
    QueueMessage,
    StreamConsumer,
    Worker,
    tracing,
)
from scalable.wire.records.batch import MAX_PROPERTIES
from tests.support.client import queues, streams
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until


class Traces:
    def __init__(self) -> None:
        self.exporter, self.provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.start = self.provider.get_tracer("test").start_as_current_span

    def find(self, prefix: str) -> list[ReadableSpan]:
        return [span for span in self.exporter.get_finished_spans() if span.name.startswith(prefix)]


@pytest.fixture
def traces(monkeypatch: pytest.MonkeyPatch) -> Traces:
    """Trace this test only. `set_tracer_provider` cannot be undone."""
    traces = Traces()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: traces.provider)
    return traces


@pytest.fixture
def producer(live_node: LiveNode, topic: str) -> Iterator[Producer]:
    with Producer(live_node.url, topic, live_node.admin_token, name="shop") as client:
        yield client


def parent_id(span: ReadableSpan) -> int | None:
    return None if span.parent is None else span.parent.span_id


def test_trace_continues_in_each_attempt_of_a_handler(
    live_node: LiveNode, topic: str, producer: Producer, traces: Traces
) -> None:
    token = context.attach(baggage.set_baggage("customer", "ada"))
    with traces.start("checkout") as checkout:
        producer.send("k", "lamp")
    context.detach(token)

    def handle(message: QueueMessage) -> None:
        with traces.start(f"ship to {baggage.get_baggage('customer')}"):
            if message.deliveries == 1:
                raise KeyError("address")

    with Worker(queues.member(live_node, topic, "depot", negative_ack_backoff=(0, 0, 1)), handle):
        wait_until(lambda: len(traces.find("process")) == 2 and traces.find("send"))
    path = topic.removeprefix("topic://")
    (send,), (failed, succeeded) = traces.find(f"send {path}"), traces.find(f"process {path}")
    assert (send.kind, parent_id(send)) == (SpanKind.PRODUCER, checkout.get_span_context().span_id)
    for span, inner in zip((failed, succeeded), traces.find("ship to ada"), strict=True):
        assert (span.kind, parent_id(span)) == (SpanKind.CONSUMER, send.context.span_id)
        assert [link.context.span_id for link in span.links] == [send.context.span_id]
        assert parent_id(inner) == span.context.span_id
    shared = {
        "messaging.system": "scalable_topics",
        "messaging.destination.name": path,
        "messaging.destination.partition.id": "0",
        "messaging.message.id": "0:0",
    }
    assert send.attributes == {
        **shared,
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
        "messaging.client.id": "shop",
    }
    assert failed.attributes == {
        **shared,
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.client.id": "depot",
        "messaging.destination.subscription.name": "tasks",
        "error.type": "KeyError",
    }
    assert (failed.status.status_code, succeeded.status.status_code) == (StatusCode.ERROR, StatusCode.UNSET)


@pytest.mark.nightly
async def test_batch_in_a_transaction_has_one_span(live_node: LiveNode, topic: str, traces: Traces) -> None:
    url, token = live_node.url, live_node.admin_token
    async with AsyncProducer(url, topic, token) as producer, AsyncTransactionClient(url, token) as client:
        async with await client.begin() as transaction:
            await producer.send_batch([("k", b"v")] * 10, transaction=transaction)
        assert producer.pending_bytes == 0
    async with streams.member(live_node, topic, "a") as consumer:
        with traces.start("poll") as poll:
            for message in await streams.read(consumer, 10):
                with consumer.trace(message):
                    pass
    (send,) = traces.find("send")
    assert (send.attributes or {})["messaging.batch.message_count"] == 10
    assert [(parent_id(span), span.links[0].context.span_id) for span in traces.find("process")] == [
        (poll.get_span_context().span_id, send.context.span_id)
    ] * 10


@pytest.mark.nightly
def test_existing_context_and_full_properties_are_kept(
    live_node: LiveNode, topic: str, producer: Producer, traces: Traces
) -> None:
    with traces.start("request") as request:
        stored = tracing.inject({"colour": "red"})
    full = {str(number): "" for number in range(MAX_PROPERTIES)}
    producer.send("k", "relayed", properties=stored)
    producer.send("k", "full", properties=full)
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
        messages = [consumer.receive(60) for _ in range(2)]
        with consumer.trace(messages[0]):
            pass
    assert [each.properties for each in messages] == [stored, full]
    assert parent_id(traces.find("process")[0]) == request.get_span_context().span_id


@pytest.mark.nightly
def test_failed_send_ends_its_span(producer: Producer, traces: Traces) -> None:
    producer.send("k", "v")
    with pytest.raises(BatchInvalid):
        producer.send("k", "v", sequence=1)
    producer.flush()
    errors = {(span.attributes or {}).get("error.type") for span in traces.find("send")}
    assert errors == {None, "BatchInvalid"}


PROGRAM = """
import sys
from scalable.client import Producer

with Producer(topic=sys.argv[1]) as producer:
    producer.send("k", "not imported")
    assert "opentelemetry" not in sys.modules
    import opentelemetry.trace
    producer.send("k", "imported by some library")
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_nothing_is_imported_or_stored_without_a_provider(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    environment = {**os.environ, "SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    subprocess.run([sys.executable, "-c", PROGRAM, topic], cwd=ROOT, env=environment, timeout=120, check=True)
    assert [each["properties"] for each in admin.browse_messages(topic)["messages"]] == [{}, {}]
