"""Producers, consumers and transactions that report what they do and receive to the model."""

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from scalable.client import (
    Admin,
    CheckpointConsumer,
    CheckpointSuperseded,
    LastAttemptShared,
    MultiTopicQueueConsumer,
    MultiTopicStreamConsumer,
    OutgoingMessage,
    Producer,
    QueueConsumer,
    QuotaExceeded,
    Serializer,
    StreamConsumer,
    Transaction,
    TransactionClient,
    TransactionConflict,
)
from scalable.client.admin.subscriptions import Kind
from tests.support.processes import token
from tests.system.model.installation import APPLICATION, NAMESPACE, RIVAL, Installation
from tests.system.model.model import Job, Ledger, Model, State

SUBSCRIPTIONS: dict[str, tuple[Any, Kind]] = {
    "stream": (StreamConsumer, "STREAM"),
    "queue": (QueueConsumer, "QUEUE"),
    "exclusive": (StreamConsumer, "STREAM"),
    "multi-queue": (MultiTopicQueueConsumer, "QUEUE"),
    "multi-stream": (MultiTopicStreamConsumer, "STREAM"),
    "checkpoint": (CheckpointConsumer, "CHECKPOINT"),
}
"""The consumer class and the type of each subscription."""
MAX_DELIVERIES = 3
TIMEOUT_SECONDS = 900
"""For claims and transactions, which must not expire on a slow machine."""

Keys = Sequence[str | None]


class Interrupt(BaseException):
    """Stands in for `KeyboardInterrupt`, which would stop Hypothesis."""


@dataclass(eq=False)
class Worker:
    """A consumer and the messages that it holds.

    A worker is *disturbed* once it may have prefetched messages that the server has taken back. Its
    acknowledgements are then in doubt. On a stream subscription, joins and leaves disturb nobody.
    """

    ledger: Ledger
    consumer: Any = None
    held: list[tuple[Job, Any]] = field(default_factory=list)
    is_disturbed: bool = False
    decodes_until_interrupt: int = 0

    @property
    def jobs(self) -> list[Job]:
        return [job for job, _ in self.held]

    def decode(self, value: bytes) -> int:
        self.decodes_until_interrupt -= 1
        if self.decodes_until_interrupt == 0:
            raise Interrupt
        return job_number(value)


@dataclass(eq=False)
class OpenTransaction:
    """A transaction that has written `outputs`, and has acknowledged what its worker holds, if it has one."""

    commit: Callable[[], object]
    abort: Callable[[], object]
    outputs: list[Job]
    worker: Worker | None = None


class Application:
    """The clients of one topic. Their role has only `produce` and `consume`."""

    def __init__(self, model: Model, name: str, site: Installation) -> None:
        self.model, self.name, self.topic, self.site = model, name, f"{NAMESPACE}/{name}", site
        self.workers: list[Worker] = []
        self.transactions: list[OpenTransaction] = []
        self._clients: dict[tuple[object, ...], Any] = {}
        self._stack = ExitStack()

    def close(self) -> None:
        with self._stack:
            for worker in self.workers:
                worker.consumer.close()

    def new_jobs(self, keys: Keys, size_bytes: int = 10, **options: Any) -> list[Job]:
        return self.model.add_jobs(keys, origin=self.site.name, size_bytes=size_bytes, **options)

    def send(self, jobs: list[Job], *, via: str = "sdk") -> bool:
        """Return False if a quota rejected any of the jobs.

        The `rival` is another role that uses the same producer name with higher sequence ids.
        """
        try:
            if via == "rest":
                self._admin().publish_messages(self.topic, [_as_json(job) for job in jobs])
            elif via == "rival":
                _send_or_give_up(
                    self._producer(RIVAL), [_as_message(job, first_sequence=2**40) for job in jobs]
                )
            else:
                _send_or_give_up(self._producer(APPLICATION), [_as_message(job) for job in jobs])
        except QuotaExceeded:
            self.model.check_rejection()
            return False
        self.model.confirm(jobs)
        return True

    def send_in_transaction(self, jobs: list[Job]) -> None:
        """Leave a transaction open through REST."""
        admin = self._admin()
        identifier = admin.begin_transaction(timeout_seconds=TIMEOUT_SECONDS)["transactionId"]
        commit, abort = (
            partial(end, identifier) for end in (admin.commit_transaction, admin.abort_transaction)
        )
        self._write(
            OpenTransaction(commit, abort, jobs),
            lambda: admin.publish_messages(
                self.topic, [_as_json(job) for job in jobs], transaction_id=identifier
            ),
        )

    def acknowledge_in_transaction(self, worker: Worker, outputs: list[Job]) -> None:
        """Acknowledge and write as the guide does. The transaction stays open unless a job fails."""
        client = self._client(TransactionClient, token=token(APPLICATION))
        transaction: Transaction = client.begin(timeout_seconds=TIMEOUT_SECONDS)
        worker.consumer.acknowledge_batch([message for _, message in worker.held], transaction=transaction)
        messages = [_as_message(job) for job in outputs]
        self._write(
            OpenTransaction(transaction.commit, transaction.abort, outputs, worker),
            lambda: self._producer(APPLICATION).send_batch(messages, transaction=transaction),
        )
        if any(map(worker.ledger.fails, worker.jobs)):
            self.end_transaction_of(worker, commit=False)

    def end_transaction_of(self, worker: Worker, *, commit: bool = True) -> None:
        for transaction in [each for each in self.transactions if each.worker is worker]:
            self.end(transaction, commit=commit)

    def end(self, transaction: OpenTransaction, *, commit: bool) -> None:
        self.transactions.remove(transaction)
        worker = transaction.worker
        try:
            (transaction.commit if commit else transaction.abort)()
        except TransactionConflict:
            assert worker is not None
            assert worker.is_disturbed or any(map(worker.ledger.is_in_doubt, worker.jobs))
            commit = False
        for job in transaction.outputs:
            job.state = State.ABORTED
        if commit:
            self.model.confirm(transaction.outputs)
        if worker is None:
            return
        if commit:
            worker.ledger.finish(worker.jobs, certain=not worker.is_disturbed)
        elif not any(map(worker.ledger.fails, worker.jobs)):
            worker.ledger.abandoned.update(worker.jobs)
        worker.held.clear()

    def receive(self, worker: Worker, count: int, *, interrupt_at: int = 0) -> bool:
        """Add up to `count` messages to those that the worker holds. Return whether any arrived."""
        self.end_transaction_of(worker)
        ledger, worker.decodes_until_interrupt = worker.ledger, interrupt_at
        peers = self.workers_of(ledger)
        is_expected = bool(ledger.due.difference(*(each.jobs for each in peers)))
        try:
            messages = worker.consumer.receive_batch(count, 0.2 / len(peers) if is_expected else 0.01)
        except TimeoutError, Interrupt, LastAttemptShared:
            return False
        finally:
            worker.decodes_until_interrupt = 0
        for message in messages:
            job = self.model.jobs[message.value]
            assert message.key == job.key
            self.model.check_delivery(ledger, job)
            self._check_sole_holder(worker, job)
            received = ledger.seen if worker.is_disturbed else worker.jobs
            self.model.check_order(ledger, job, site=self.site.name, received=received)
            ledger.seen.add(job)
            worker.held.append((job, message))
        if worker.is_disturbed:
            ledger.abandoned.update(worker.jobs)
        return True

    def acknowledge(
        self, worker: Worker, *, individually: bool = False, keep: int = 0, flush: bool = True
    ) -> None:
        """Acknowledge what the worker holds, except for the jobs that fail or are stuck.

        A stream's worker also goes on holding its last `keep` jobs.
        """
        ledger, consumer = worker.ledger, worker.consumer
        kept = set(filter(ledger.is_stuck, worker.jobs))
        if keep and ledger.is_stream and not worker.is_disturbed:
            kept.update(worker.jobs[-keep:])
        done = [(job, message) for job, message in worker.held if not ledger.fails(job) and job not in kept]
        if ledger.name == "checkpoint":
            with suppress(CheckpointSuperseded) if worker.is_disturbed else ExitStack():
                consumer.commit(consumer.checkpoint())
        else:
            if ledger.is_stream and (individually or ledger.stuck_key):
                for _, message in reversed(done):
                    consumer.acknowledge_individually(message)
            else:
                consumer.acknowledge_batch([message for _, message in done])
            for message in [message for job, message in worker.held if ledger.fails(job)]:
                consumer.negative_acknowledge(message)
            if flush:
                consumer.flush()
        ledger.finish([job for job, _ in done], certain=not worker.is_disturbed)
        worker.held = [(job, message) for job, message in worker.held if job in kept]

    def process_all(self) -> None:
        for worker in self.workers:
            while self.receive(worker, 100) or not all(map(worker.ledger.is_stuck, worker.jobs)):
                self.acknowledge(worker)
            if worker.ledger.name == "checkpoint":  # It may have taken over positions that nobody committed.
                self.acknowledge(worker)

    def start_worker(self, ledger: Ledger) -> None:
        worker, name = Worker(ledger), ledger.name
        options: dict[str, Any] = {
            "group" if name == "checkpoint" else "subscription": name,
            "token": token(APPLICATION),
            "serializer": Serializer(bytes, worker.decode),
            "max_poll_interval_seconds": TIMEOUT_SECONDS,
        }
        if name.startswith("multi"):
            options.update(namespace=NAMESPACE, properties={"model": self.name})
        else:
            options.update(topic=self.topic)
        if name == "checkpoint":
            options.update(fail_on_data_loss=False)  # The model checks what a quota has dropped.
        if ledger.is_queue:
            options.update(
                max_deliveries=MAX_DELIVERIES,
                ack_timeout_seconds=TIMEOUT_SECONDS,
                negative_ack_backoff=(0.01, 0.01, 1),
            )
        worker.consumer = SUBSCRIPTIONS[name][0](self.site.url, **options)
        self.workers.append(worker)

    def stop_worker(self, worker: Worker) -> None:
        self.end_transaction_of(worker)
        worker.consumer.close()
        self.workers.remove(worker)
        worker.ledger.abandoned.update(worker.jobs)
        if (
            worker.ledger.name == "checkpoint"
        ):  # A clean close reports the positions of the received messages.
            worker.ledger.finish(worker.jobs, certain=False)

    def stop_workers(self, ledger: Ledger) -> None:
        for worker in self.workers_of(ledger):
            self.stop_worker(worker)

    def restart_workers(self, ledger: Ledger) -> None:
        self.stop_workers(ledger)
        self.start_worker(ledger)

    def disturb_workers(self, ledger: Ledger) -> None:
        for worker in self.workers_of(ledger):
            worker.is_disturbed = True
            ledger.abandoned.update(worker.jobs)

    def workers_of(self, ledger: Ledger) -> list[Worker]:
        return [worker for worker in self.workers if worker.ledger is ledger]

    def _check_sole_holder(self, worker: Worker, job: Job) -> None:
        """Check that no worker of a stream holds this job already, and that no other one holds its key."""
        ledger = worker.ledger
        if worker.is_disturbed or not ledger.is_stream:
            return
        for holder in [each for each in self.workers_of(ledger) if not each.is_disturbed]:
            for held in [each for each in holder.jobs if not ledger.is_in_doubt(each)]:
                assert held is not job, f"{ledger.name} repeated {job} although nothing has failed."
                assert holder is worker or job.key is None or held.key != job.key, (
                    f"{ledger.name} received {job} while another consumer holds {held}."
                )

    def _write(self, transaction: OpenTransaction, send: Callable[[], object]) -> None:
        self.transactions.append(transaction)
        for job in transaction.outputs:
            job.state = State.UNCOMMITTED
        try:
            send()
        except QuotaExceeded:
            self.model.check_rejection()
            self.end(transaction, commit=False)

    def _admin(self) -> Admin:
        admin: Admin = self._client(Admin, token=token(APPLICATION))
        return admin

    def _producer(self, role: str) -> Producer:
        producer: Producer = self._client(Producer, topic=self.topic, token=token(role), name="orders")
        return producer

    def _client(self, kind: type[Any], **options: str) -> Any:
        """Return the current installation's client with these options, and open it on first use."""
        key = (self.site.name, kind, *options.values())
        if key not in self._clients:
            self._clients[key] = self._stack.enter_context(kind(self.site.url, **options))
        return self._clients[key]


def _send_or_give_up(producer: Producer, messages: list[OutgoingMessage]) -> None:
    """The application never resends what a quota has refused."""
    try:
        producer.send_batch(messages)
    except QuotaExceeded:
        with suppress(QuotaExceeded):
            producer.flush()  # Another segment may not have answered yet.
        producer.give_up(*producer.refused_sequences)
        raise


def job_number(value: bytes | str) -> int:
    return int(value.split()[0])


def _value(job: Job) -> str:
    """The padding is random, so that compression cannot shrink it to less than half."""
    return f"{job.number} {os.urandom(job.size_bytes // 2).hex()}"


def _as_json(job: Job) -> dict[str, Any]:
    return {"key": job.key, "value": _value(job)}


def _as_message(job: Job, *, first_sequence: int = 0) -> OutgoingMessage:
    delay = timedelta(seconds=job.delay_seconds) if job.delay_seconds else None
    return OutgoingMessage(job.key, _value(job), sequence=first_sequence + job.number, deliver_after=delay)
