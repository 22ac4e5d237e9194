"""The outbox against a real node. Its tables are added to the test database."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django import forms
from django.core.management import CommandError, call_command, load_command_class
from django.db import connection, transaction
from django.db.models.functions import Now
from django.http import QueryDict
from django.utils.html import format_html
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from opentelemetry.sdk.trace import TracerProvider
from prometheus_client.parser import text_string_to_metric_families
from psycopg.conninfo import make_conninfo

from scalable import outbox
from scalable.client import (
    JSON,
    Admin,
    Producer,
    QueueConsumer,
    Serializer,
    StreamConsumer,
    Transaction,
    TransactionClient,
)
from scalable.domain.errors import BatchInvalid, InvalidName, MessageTooLarge
from scalable.outbox.models import Message, Topic, waiting_topics
from scalable.outbox.publisher import Publisher
from scalable.outbox.relay import Relay
from tests.support import outbox_app
from tests.support.client.time_limits import TimeLimit, expire, handling
from tests.support.locks import wait_for_lock_waiters
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.schemas import BILL, BILLS
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("admin")

OVERSIZED = b"x" * (5 * 1024 * 1024 + 1)


@pytest.fixture
def admin(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    with connection.schema_editor() as editor:
        editor.create_model(Message)
        editor.create_model(Topic)
    with Admin() as client:
        client.create_topic("orders")
        yield client
    with connection.schema_editor() as editor:
        editor.delete_model(Message)
        editor.delete_model(Topic)


def write(*values: str | bytes, key: str | None = "ada", topic: str = "orders") -> None:
    with transaction.atomic():
        for value in values:
            outbox.publish(topic, key, value)


def published(topic: str = "orders") -> list[str]:
    """Return all values of a topic with one segment. A marker proves that no more follow."""
    with Producer(topic=topic) as producer:
        producer.send(None, b"")
    values = []
    with StreamConsumer(topic=topic, subscription=f"check-{time.time_ns()}") as consumer:
        while value := consumer.receive(TIMEOUT_SECONDS).value:
            values.append(value.decode())
    return values


def manage(name: str, *arguments: str) -> str:
    output = StringIO()
    call_command(load_command_class("scalable.outbox", name), *arguments, stdout=output)
    return output.getvalue()


@contextmanager
def running_relay(**options: Any) -> Iterator[None]:
    def run() -> None:
        try:
            relay.run(poll_seconds=0.05, **options)
        finally:
            connection.close()

    with Relay() as relay, ThreadPoolExecutor() as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            relay.stop()
        running.result()


def use_role(admin: Admin, monkeypatch: pytest.MonkeyPatch, role: str) -> None:
    admin.grant_on_topic("orders", role, ["produce"])
    monkeypatch.setenv("SCALABLE_TOKEN", admin.mint_token(role)["token"])


def interrupt(target: type, method: str, action: Callable[[], object]) -> None:
    """Drain the outbox, but run `action` when the relay first reaches a method."""
    original = getattr(target, method)

    def replacement(*args: Any, **kwargs: Any) -> Any:
        patch.undo()
        Topic.objects.update(available_at=Now())  # The lease ends.
        action()
        return original(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(target, method, replacement)
        outbox.drain()


def kill_relay(*, after_commit: bool) -> None:
    info = connection.connection.info
    environment = {**os.environ, "APP_DATABASE_URL": make_conninfo(info.dsn, password=info.password)}
    command = [sys.executable, "-m", outbox_app.__name__, "die", "after" if after_commit else "before"]
    relay = subprocess.run(command, cwd=ROOT, env=environment, timeout=TIMEOUT_SECONDS, check=False)
    assert relay.returncode == -signal.SIGKILL
    Topic.objects.update(available_at=Now())  # The lease ends.


def expire_on_server(admin: Admin, *tables: str) -> None:
    for each in admin.list_transactions(state="OPEN"):
        admin.abort_transaction(each["transactionId"])
    with connection.cursor() as cursor:
        for table in tables:
            cursor.execute(f"DELETE FROM {table}")


@pytest.mark.core
def test_only_committed_messages_are_published() -> None:
    with transaction.atomic():
        write("first")
        with suppress(ZeroDivisionError), transaction.atomic():
            write("in a savepoint")
            raise ZeroDivisionError
        write("second")
    with transaction.atomic():
        write("rolled back")
        transaction.set_rollback(True)

    assert (outbox.drain(), outbox.drain()) == (2, 0)
    assert published() == ["first", "second"]
    assert outbox.status() == []


@pytest.mark.nightly
def test_message_keeps_its_options_and_its_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    provider = TracerProvider()
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)
    tracer = provider.get_tracer("shop")
    with transaction.atomic(), tracer.start_as_current_span("request") as span:
        outbox.publish("orders", "ada", {"n": 1}, serializer=JSON, properties={"a": "b"}, event_time_ms=7)
    with transaction.atomic():
        outbox.publish("orders", "bob", "later", deliver_after=timedelta(hours=1))
        outbox.publish("orders", None, None)
    with tracer.start_as_current_span("relay"):
        outbox.drain()

    with QueueConsumer(topic="orders", subscription="check", serializer=JSON) as consumer:
        received = {each.key: each for each in (consumer.receive(TIMEOUT_SECONDS) for _ in range(2))}
    assert received.keys() == {"ada", None}, "The delayed message is withheld."
    assert received[None].value is None
    order = received["ada"]
    assert (order.value, order.event_time_ms, order.properties["a"]) == ({"n": 1}, 7, "b")
    assert f"{span.get_span_context().trace_id:032x}" in order.properties["traceparent"]


def test_invalid_message_is_refused_at_once() -> None:
    with pytest.raises(transaction.TransactionManagementError, match="atomic"):
        outbox.publish("orders", "ada", "no transaction")
    with pytest.raises(InvalidName):
        write("value", topic="too/short")
    with pytest.raises(BatchInvalid, match="NUL"):
        write("value", key="a\0")
    with pytest.raises(MessageTooLarge):
        write(2 * OVERSIZED)
    assert outbox.status() == []


@pytest.mark.core
def test_message_that_commits_late_is_published() -> None:
    def overtake() -> int:
        try:
            write("second id")
            return outbox.drain()
        finally:
            connection.close()

    with transaction.atomic(), ThreadPoolExecutor() as pool:
        write("first id")
        assert pool.submit(overtake).result() == 1
    outbox.drain()

    assert published() == ["second id", "first id"]


@pytest.mark.nightly
def test_failing_topics_are_reported_and_stall_no_other(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.create_topic("forbidden")
    admin.grant_on_topic("missing", "shop", ["produce"])
    with monkeypatch.context() as patch:
        use_role(admin, patch, "shop")
        for topic in ("forbidden", "missing", "orders"):
            write("1", "2", topic=topic)
        with pytest.raises(CommandError, match=r"(?s)forbidden.*topic_not_found"):
            manage("outbox_relay", "--once")

    assert published() == ["1", "2"]
    assert "public/default/missing: 2 waiting, 0 parked" in manage("outbox_status")
    report = json.loads(manage("outbox_status", "--format=json"))
    assert [each["error"].partition(":")[0] for each in report] == ["forbidden", "topic_not_found"]
    families = text_string_to_metric_families(manage("outbox_status", "--format=prometheus"))
    metrics = {family.name: family.samples[0].value for family in families}
    assert (metrics["scalable_outbox_messages"], metrics["scalable_outbox_failing_topics"]) == (4, 2)
    with pytest.raises(CommandError, match="waited more than"):
        manage("outbox_status", "--max-age-seconds=0")

    admin.create_topic("missing")
    assert manage("outbox_relay", "--once") == "Messages published: 4\n"
    assert published("missing") == published("forbidden") == ["1", "2"]
    assert manage("outbox_status", "--max-age-seconds=0") == "The outbox is empty.\n"


def test_full_topic_keeps_its_messages_in_order(admin: Admin) -> None:
    admin.create_subscription("orders", "slow")
    admin.set_quota("orders", storage_bytes=1024)
    values: list[str] = []

    def is_rejected() -> bool:
        values.extend(f"{len(values)}-{number}".ljust(100_000) for number in range(3))
        write(*values[-3:])
        with suppress(outbox.OutboxBlocked):
            outbox.drain()
        return any("quota_exceeded" in each.error for each in outbox.status())

    wait_until(is_rejected, "the quota")
    admin.remove_quota("orders")
    wait_until(lambda: not is_rejected(), "the quota's removal")

    assert published() == values


@pytest.mark.nightly
def test_burst_after_a_quiet_time_begins_with_a_small_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large one would outlast its timeout under a rate limit."""
    waiting: list[int] = []
    original = TransactionClient.transaction

    def begin(*args: Any, **kwargs: Any) -> Any:
        waiting.append(Message.objects.count())
        return original(*args, **kwargs)

    with Relay() as relay:
        for _ in range(4):
            write("quiet")
            relay.drain()
        write(*["burst"] * 100)
        monkeypatch.setattr(TransactionClient, "transaction", begin)
        relay.drain()

    assert 1 <= waiting[0] - waiting[1] <= 8


@pytest.mark.core
def test_parked_message_is_not_overtaken_within_its_key() -> None:
    write("parked")
    Message.objects.update(parked_because="refused")
    write("same key")
    write("other key", key="bob")

    with pytest.raises(outbox.OutboxBlocked):
        outbox.drain()
    manage("outbox_parked", "retry", "orders")
    outbox.drain()

    assert published() == ["other key", "parked", "same key"]


@pytest.mark.nightly
def test_oversized_message_parks_only_its_key() -> None:
    write("before", OVERSIZED, "after")
    write("other key", key="bob")
    write("no key", key=None)

    for _ in range(2):
        with pytest.raises(outbox.OutboxBlocked, match="message_too_large"):
            outbox.drain()
        assert [(each.messages, each.parked) for each in outbox.status()] == [(2, 1)]
        message_id = manage("outbox_parked", "list", "orders").partition("\t")[0]
        with pytest.raises(CommandError, match="no parked message 0"):
            manage("outbox_parked", "discard", "orders", "--id=0")
        manage("outbox_parked", "retry", "orders")
    with pytest.raises(outbox.OutboxBlocked):
        outbox.drain()
    assert manage("outbox_parked", "discard", "orders", f"--id={message_id}") == "Messages discarded: 1\n"
    outbox.drain()

    assert published() == ["before", "other key", "no key", "after"]


@pytest.mark.core
@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("expired", [(), ("transaction_header",)], ids=["at once", "much later"])
@pytest.mark.parametrize("after_commit", [False, True], ids=["before commit", "after commit"])
def test_batch_of_a_killed_relay_is_published_once(
    admin: Admin, after_commit: bool, expired: tuple[str, ...]
) -> None:
    write("1", "2")
    kill_relay(after_commit=after_commit)
    if expired:
        expire_on_server(admin, *expired)
    for producer in admin.list_producers("orders"):
        admin.delete_producer("orders", producer["producerName"])
    write("3")
    outbox.drain()

    assert published() == ["1", "2", "3"]


@pytest.mark.nightly
def test_conflict_at_a_strict_isolation_level_does_not_interrupt_the_relay(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    take_lease = Publisher.take_lease

    def take_lease_strictly(publisher: Publisher, *, skip_pause: bool) -> bool:
        with connection.cursor() as cursor:
            cursor.execute("SET default_transaction_isolation = serializable")
            try:
                return take_lease(publisher, skip_pause=skip_pause)
            finally:
                cursor.execute("RESET default_transaction_isolation")

    monkeypatch.setattr(Publisher, "take_lease", take_lease_strictly)
    Topic.objects.create(name="public/default/orders")
    write("first")

    with ExitStack() as stack:
        with transaction.atomic():
            Topic.objects.update(error="")
            stack.enter_context(running_relay())
            wait_for_lock_waiters()
        wait_until(lambda: not Message.objects.exists())
    assert published() == ["first"]
    assert "Cannot use the outbox's database" not in caplog.text


@pytest.mark.nightly
def test_expiry_of_an_idle_label_is_harmless(admin: Admin) -> None:
    write("1")
    outbox.drain()
    expire_on_server(admin, "transaction_header", "transaction_label")
    write("2")
    outbox.drain()

    assert published() == ["1", "2"]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("cause", ["expiry", "another role"])
def test_batch_with_an_unknown_outcome_is_parked(
    admin: Admin, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    write("1")
    kill_relay(after_commit=True)
    write("2")
    with monkeypatch.context() as patch:
        if cause == "expiry":
            expire_on_server(admin, "transaction_header", "transaction_label")
        else:
            use_role(admin, patch, "successor")
        with pytest.raises(outbox.OutboxBlocked, match="cannot tell whether"):
            outbox.drain()
        manage("outbox_parked", "discard", "orders")
        outbox.drain()

    assert published() == ["1", "2"]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("target", "method"),
    [(Publisher, "_read_epoch"), (Publisher, "_send"), (Transaction, "__exit__"), (Publisher, "_record")],
)
def test_relay_that_stalls_and_resumes_repeats_nothing(target: type, method: str) -> None:
    write("1", "2")
    with suppress(outbox.OutboxBlocked):
        interrupt(target, method, outbox.drain)
    write("3")
    outbox.drain()

    assert published() == ["1", "2", "3"]


def test_restored_application_database_loses_no_new_message() -> None:
    write("1")
    outbox.drain()
    backup = Topic.objects.get()
    write("2")
    outbox.drain()
    backup.save()
    write("3")
    outbox.drain()

    assert published() == ["1", "2", "3"]


@pytest.mark.nightly
def test_running_relay_recovers_when_a_topic_is_created_again(admin: Admin) -> None:
    with running_relay():
        write("1")
        wait_until(lambda: not outbox.status())
        admin.delete_topic("orders", force=True)
        write("2", "3")
        wait_until(lambda: outbox.status()[0].error)
        admin.create_topic("orders")
        wait_until(lambda: not outbox.status())

    assert published() == ["2", "3"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "value_bytes"),
    [("publishBytesPerSecond", 20_000), ("publishBytesPerSecond", 4_000_000), ("connections", 10)],
    ids=["more topics than threads", "more bytes than the node buffers", "no connections"],
)
def test_limited_and_missing_topics_hold_up_no_other(admin: Admin, limit: Any, value_bytes: int) -> None:
    """The healthy topic must not need a timeout of the others to get its turn."""
    namespaces = [f"public/limited-{time.time_ns()}-{number}" for number in range(3)]
    topics = [f"{namespace}/{name}" for namespace in namespaces for name in "ab"]
    values = ["1".ljust(value_bytes), "2"]
    for namespace in namespaces:
        admin.create_namespace(namespace)
        admin.set_limits(namespace, {limit: 1})
    for topic in topics:
        admin.create_topic(topic)
        write(*values, topic=topic)
    for number in range(8):
        write("lost", topic=f"missing-{number}")

    with ExitStack() as stack:
        for topic in topics[::2]:
            stack.enter_context(Producer(topic=topic)).send(None, bytes(1_000))  # This uses up the limit.
        stack.enter_context(running_relay())
        wait_until(lambda: Topic.objects.filter(name__in=topics).count() == len(topics), "their turns")
        for value in "123":
            write(value)
            wait_until(lambda: not Message.objects.filter(topic="public/default/orders").exists())
        limited = [each for each in outbox.status() if each.topic in topics]
        for namespace in namespaces:
            admin.set_limits(namespace, {limit: 10_000 if limit == "connections" else 2**30})
        wait_until(lambda: not Message.objects.filter(topic__in=topics).exists(), "the limited topics")

    assert [each.messages for each in limited] == [2] * len(topics)
    assert [each.error for each in limited if each.error and "gave way" not in each.error] == []
    assert published() == ["1", "2", "3"]
    assert all([value for value in published(topic) if value[0] != "\0"] == values for topic in topics)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("once", [False, True], ids=["relay", "drain"])
def test_large_messages_that_are_throttled_within_a_turn_hold_up_no_other_topic(
    admin: Admin, monkeypatch: pytest.MonkeyPatch, once: bool
) -> None:
    def drain() -> int:
        try:
            return outbox.drain()
        finally:
            connection.close()

    monkeypatch.setattr("scalable.outbox.relay.TURN_SECONDS", TIMEOUT_SECONDS)
    namespaces = [f"public/limited-{time.time_ns()}-{number}" for number in range(6)]
    for namespace in namespaces:
        admin.create_namespace(namespace)
        admin.set_limits(namespace, {"publishBytesPerSecond": 1})
        admin.create_topic(f"{namespace}/files")
        write(bytes(1_000), os.urandom(4_500_000), topic=f"{namespace}/files")  # The first uses up the limit.
    small = Message.objects.filter(size_bytes__lt=10_000)

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        drained = pool.submit(drain) if once else stack.enter_context(running_relay(threads=16))
        try:
            for value in "123":
                write(value)
                wait_until(lambda: not small.exists(), "the small messages")
            limited = outbox.status()
        finally:
            for namespace in namespaces:
                admin.set_limits(namespace, {"publishBytesPerSecond": 2**30})

    assert [each.messages for each in limited] == [1] * 6
    assert [each.error for each in limited if each.error and "gave way" not in each.error] == []
    assert drained is None or drained.result() == 15


@pytest.mark.nightly
def test_bare_names_use_the_configured_namespace(admin: Admin, monkeypatch: pytest.MonkeyPatch) -> None:
    admin.create_namespace("public/shop")
    monkeypatch.setenv("SCALABLE_NAMESPACE", "public/shop")
    admin.create_topic("orders")
    write("1")
    outbox.drain()

    assert (published("public/shop/orders"), published("public/default/orders")) == (["1"], [])


@pytest.mark.nightly
def test_message_with_an_incompatible_schema_is_parked(admin: Admin) -> None:
    with transaction.atomic():
        outbox.publish("orders", "a", BILL, serializer=Serializer.avro(BILLS[0]))
        outbox.publish("orders", "b", 1, serializer=Serializer.avro('"int"'))
        outbox.publish("orders", "c", BILL, serializer=Serializer.avro(BILLS[1]))
    with pytest.raises(outbox.OutboxBlocked, match="schema_incompatible"):
        outbox.drain()
    stored = admin.browse_messages("orders")["messages"]
    assert {each["key"]: each["schemaVersion"] for each in stored} == {"a": 0, "c": 1}


def test_bytes_that_need_a_schema_version_are_parked(admin: Admin) -> None:
    for definition in BILLS[:2]:
        admin.register_schema("orders", "AVRO", definition)
    with transaction.atomic():
        outbox.publish("orders", "a", b"\x02\x04")
        outbox.publish("orders", "b", b"\x02\x04", schema_version=0)

    with pytest.raises(outbox.OutboxBlocked, match="schema_version_required"):
        outbox.drain()
    stored = admin.browse_messages("orders")["messages"]
    assert {message["key"]: message["schemaVersion"] for message in stored} == {"b": 0}


@pytest.mark.nightly
def test_form_errors_are_also_encoded_without_the_outbox() -> None:
    class OrderForm(forms.Form):
        item = forms.CharField()

    assert json.loads(JSON.encode(OrderForm({}).errors)) == {"item": ["This field is required."]}


@pytest.mark.nightly
def test_django_values_are_published() -> None:
    class OrderForm(forms.Form):
        item = forms.CharField()

    value = {
        "label": gettext_lazy("Paid"),
        "html": format_html("<b>{}</b>", "&"),
        "errors": OrderForm({}).errors,
        "query": QueryDict("a=1&a=2"),
    }
    with transaction.atomic():
        outbox.publish("orders", mark_safe("ada"), value, serializer=JSON, properties={"a": mark_safe("b")})
    outbox.drain()

    assert json.loads(published()[0]) == {
        "label": "Paid",
        "html": "<b>&amp;</b>",
        "errors": {"item": ["This field is required."]},
        "query": {"a": ["1", "2"]},
    }


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("target", "method"),
    [(Publisher, "_wait_for"), (Producer, "submit"), (Publisher, "_record"), (Relay, "_advance_turns")],
)
def test_time_limit_ends_drain_and_is_no_failure(target: type, method: str) -> None:
    write("0", "1")
    with pytest.MonkeyPatch.context() as patch, handling():
        patch.setattr(target, method, lambda *_, **__: expire())
        with pytest.raises(TimeLimit):
            outbox.drain()

    assert list(Topic.objects.values_list("lease", "error")) == [(None, "")]
    outbox.drain()
    assert published() == ["0", "1"]


@pytest.mark.nightly
def test_messages_wait_in_the_outbox_while_writes_are_paused(admin: Admin) -> None:
    write("0", "1")
    admin.pause_writes("orders", reason="Repair")
    with pytest.raises(outbox.OutboxBlocked, match="Repair"):
        outbox.drain()

    admin.resume_writes("orders")
    outbox.drain()
    assert published() == ["0", "1"]


@pytest.mark.nightly
def test_silent_server_pauses_the_topic_and_is_no_interrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    write("0", "1")
    with socket.create_server(("127.0.0.1", 0)) as silent_server, monkeypatch.context() as patch:
        patch.setenv("SCALABLE_URL", f"http://127.0.0.1:{silent_server.getsockname()[1]}")
        patch.setattr("scalable.client.nodes.OPEN_TIMEOUT_SECONDS", 0.1)
        patch.setattr("scalable.client.connection.START_RETRY_SECONDS", 0.1)
        with pytest.raises(outbox.OutboxBlocked, match="timed out"):
            outbox.drain()

    outbox.drain()
    assert published() == ["0", "1"]


def test_relay_leaves_a_former_primary_that_shows_no_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """The relay's first session is read-only, and a temporary table hides the messages from it."""
    is_demoted = threading.Event()

    def demote_once(using: str) -> list[str]:
        if not is_demoted.is_set():
            with connection.cursor() as cursor:
                for table in (Message._meta.db_table, Topic._meta.db_table):
                    cursor.execute(f"CREATE TEMPORARY TABLE {table} (LIKE {table})")
                cursor.execute("SET default_transaction_read_only = on")
            is_demoted.set()
        return waiting_topics(using)

    monkeypatch.setattr("scalable.outbox.relay.waiting_topics", demote_once)
    # An application has Django's own backend, whose pool would return the same connection.
    monkeypatch.setattr("scalable.db.backend.base._is_obsolete", lambda _: False)

    with running_relay():
        assert is_demoted.wait(TIMEOUT_SECONDS)
        write("after")
        wait_until(lambda: not Message.objects.exists(), "an empty outbox")
