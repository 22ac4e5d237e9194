"""Clients follow the promotion of a real standby, through a URL that lists both hosts."""

from contextlib import ExitStack

import pytest

from launch.processes.logs import DATABASE_OUTAGE, PAUSED_CLIENT
from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer
from tests.support.processes import ProcessFactory, Sandbox
from tests.support.waiting import wait_until
from tools.standby import DatabasePair

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.expected_errors(DATABASE_OUTAGE)]

TOPIC = "public/default/orders"
WAIT_SECONDS = 90
NEVER_SECONDS = 3_600


@pytest.mark.nightly
def test_clients_follow_the_primary_without_waiting_for_a_timeout(sandbox: Sandbox) -> None:
    sandbox.clear_redis()
    with DatabasePair(sandbox) as database, ExitStack() as stack:
        # With these timeouts, a process that waits for the frozen host fails the test on any machine.
        environment = {
            "DATABASE_URL": f"{database.url}&connect_timeout={NEVER_SECONDS}",
            "SCALABLE_DATABASE_SILENCE_SECONDS": str(NEVER_SECONDS),
        }
        processes = ProcessFactory(sandbox, sandbox.environment() | environment)
        stack.callback(processes.stop)
        processes.worker()
        node = processes.node()
        url, token = node.url, node.admin_token
        admin = stack.enter_context(Admin(url, token, retry_timeout_seconds=WAIT_SECONDS))
        admin.create_topic(TOPIC)
        stream = stack.enter_context(StreamConsumer(url, TOPIC, "stream", token))
        queue = stack.enter_context(QueueConsumer(url, TOPIC, "queue", token))
        producer = stack.enter_context(Producer(url, TOPIC, token, send_timeout_seconds=WAIT_SECONDS))

        def expect(value: bytes) -> None:
            stream.acknowledge(message := stream.receive(WAIT_SECONDS))
            queue.acknowledge(job := queue.receive(WAIT_SECONDS))
            assert message.value == job.value == value
            stream.flush(WAIT_SECONDS)
            queue.flush(WAIT_SECONDS)

        for fail in (database.freeze_primary, database.kill_primary, database.stop_primary):
            database.add_standby()
            segment_id = producer.send("key", b"before").segment_id
            expect(b"before")
            fail()
            receipt = producer.submit("key", b"during")
            database.promote()
            receipt.result(WAIT_SECONDS)
            expect(b"during")
            if fail == database.freeze_primary:
                admin.split(TOPIC, segment_id)  # This needs the worker.
                database.stop_primary()  # The first host is still silent.
                receipt = producer.submit("key", b"restart")
                database.start_primary()
                assert receipt.result(WAIT_SECONDS).segment_id != segment_id
                expect(b"restart")


@pytest.mark.nightly
@pytest.mark.expected_errors(DATABASE_OUTAGE, PAUSED_CLIENT)
def test_health_names_a_standby_that_holds_up_commits(sandbox: Sandbox) -> None:
    with DatabasePair(sandbox) as database, ExitStack() as stack:
        database.add_standby()
        processes = ProcessFactory(sandbox, sandbox.environment() | {"DATABASE_URL": database.url})
        stack.callback(processes.stop)
        node = processes.node()
        admin = stack.enter_context(Admin(node.url, node.admin_token))

        def is_reported() -> bool:
            return any("synchronous standby" in each["detail"] for each in admin.get_health()["components"])

        assert not is_reported()
        with database.frozen_standby():
            wait_until(is_reported, timeout_seconds=WAIT_SECONDS)
        wait_until(lambda: not is_reported())
