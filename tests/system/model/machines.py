"""State machines that drive real installations through the SDK and REST, and compare them with the model.

The server's timing is not repeatable, so no rule's arguments or precondition depend on what it answered.
"""

import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, TypeVar
from uuid import uuid4

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from scalable.client import Admin, BucketCountUnchanged, Checkpoint, TopicNotFound
from scalable.pulsar.protocol import commands
from tests.support.binary import RawClient
from tests.system.model.application import MAX_DELIVERIES, SUBSCRIPTIONS, Application, Keys, job_number
from tests.system.model.installation import APPLICATION, NAMESPACE, Installation
from tests.system.model.model import LATE_SECONDS, QUOTA_BYTES, Job, Ledger, Model

T = TypeVar("T")

QUOTAS: list[dict[str, Any]] = [
    {},
    {"storage_bytes": QUOTA_BYTES, "action": "reject"},
    {"storage_bytes": QUOTA_BYTES, "action": "drop_oldest"},
    {"backlog_bytes": QUOTA_BYTES, "action": "reject"},
    {"backlog_bytes": QUOTA_BYTES, "action": "drop_oldest"},
    {"message_ttl_seconds": 1},
]
LINK_QUOTA_BYTES = 10_000
MAX_SEGMENTS = 4
MAX_STREAM_CONSUMERS = MAX_SEGMENTS + 1
MAX_INDEX = 11
PATIENCE_SECONDS = 90
EXCHANGE_SECONDS = 2
"""Long enough for an exchange of progress to start after the last acknowledgement."""

KEYS = ["ada", "bob", "eve", "joe", "kim"]
MANY_KEYS = [*KEYS, None, None, *(f"key-{number}" for number in range(20))]

indexes = st.integers(0, MAX_INDEX)
keys = st.lists(st.sampled_from([*KEYS, None]), min_size=1, max_size=6)
sizes = st.sampled_from([10, 12_000])
quotas = st.sampled_from(QUOTAS)


class TopicMachine(RuleBasedStateMachine):
    """One topic on one installation."""

    def __init__(self, *sites: Installation) -> None:
        super().__init__()
        self.sites = sites
        self.model = Model([], is_replicated=len(sites) > 1)
        self.application = Application(self.model, f"model-{uuid4().hex[:12]}", sites[0])
        self.topic = self.application.topic
        self._dead_letters: set[tuple[str, str, int]] = set()

    @property
    def site(self) -> Installation:
        """The installation that the clients use."""
        return self.application.site

    @property
    def _streams(self) -> list[Ledger]:
        return [ledger for ledger in self.model.ledgers if ledger.is_stream]

    @initialize(
        names=st.lists(st.sampled_from(list(SUBSCRIPTIONS)), min_size=1, max_size=3, unique=True),
        segments=st.integers(1, 2),
        retention_seconds=st.sampled_from([3600, 0]),
        quota=quotas,
        keys=keys,
        consumers=st.integers(1, 3),
    )
    def create(
        self,
        names: list[str],
        segments: int,
        retention_seconds: int,
        quota: dict[str, Any],
        keys: Keys,
        consumers: int,
    ) -> None:
        for site in self.sites:
            properties = {"model": self.application.name}
            site.admin.create_topic(self.topic, initial_segments=segments, properties=properties)
            site.admin.set_retention(self.topic, retention_seconds)
        self._set_up(names)
        self.set_quota(quota)
        for ledger in self.model.ledgers:
            for _ in range(consumers if ledger.is_stream else 1):
                self.application.start_worker(ledger)
        self.application.send(self.application.new_jobs(keys))

    def teardown(self) -> None:
        try:
            if self.model.ledgers and sys.exception() is None:
                self.settle()
                if not self.model.is_replicated:
                    # Random steps rarely line up for these checks.
                    self._scale_around_stuck_key()
                    self._abort_batch_with_bad_job()
                    self._interrupt_pending_delivery()
                    self._fill_quota_behind_late_job()
        finally:
            self.application.close()
            for site in self.sites:
                for name in site.admin.list_topics(NAMESPACE):
                    site.admin.delete_topic(name, force=True)

    @rule(keys=keys, size_bytes=sizes, bad=indexes, via=st.sampled_from(["sdk", "rest", "rival"]))
    def send(self, keys: Keys, size_bytes: int, bad: int, via: str) -> None:
        self.application.send(self.application.new_jobs(keys, size_bytes, bad=bad), via=via)

    @rule(has_one_key=st.booleans())
    def send_backlog(self, has_one_key: bool) -> None:
        self.application.send(self.application.new_jobs(["ada"] * 50 if has_one_key else MANY_KEYS * 2))

    @rule(keys=keys, delay_seconds=st.sampled_from([LATE_SECONDS, 2]))
    def send_delayed(self, keys: Keys, delay_seconds: int) -> None:
        self.application.send(self.application.new_jobs(keys[:1], delay_seconds=delay_seconds))

    @rule(keys=keys, size_bytes=sizes)
    def send_in_transaction(self, keys: Keys, size_bytes: int) -> None:
        self.application.send_in_transaction(self.application.new_jobs(keys, size_bytes))

    @rule(index=indexes, commit=st.booleans())
    def end_transaction(self, index: int, commit: bool) -> None:
        if self.application.transactions:
            self.application.end(_pick(self.application.transactions, index), commit=commit)

    @rule(index=indexes, count=st.integers(1, 8), interrupt_at=st.integers(0, 3))
    def receive(self, index: int, count: int, interrupt_at: int) -> None:
        self.application.receive(_pick(self.application.workers, index), count, interrupt_at=interrupt_at)

    @rule(index=indexes, count=st.integers(1, 20), individually=st.booleans(), keep=st.integers(0, 2))
    def process(self, index: int, count: int, individually: bool, keep: int) -> None:
        worker = _pick(self.application.workers, index)
        self.application.receive(worker, count)
        self.application.acknowledge(worker, individually=individually, keep=keep)

    @rule(index=indexes, keys=keys, rounds=st.integers(1, 4), commit=st.sampled_from([True, False, None]))
    def process_in_transactions(self, index: int, keys: Keys, rounds: int, commit: bool | None) -> None:
        """`commit` ends the last transaction, and `None` leaves it open. The others commit."""
        worker = _pick(self.application.workers, index)
        for _ in range(rounds):
            self.application.receive(worker, 20)
            if worker.held and worker.ledger.name != "checkpoint":
                self.application.acknowledge_in_transaction(worker, self.application.new_jobs(keys))
        if commit is not None:
            self.application.end_transaction_of(worker, commit=commit)

    @rule(keys=keys, rounds=st.integers(1, 4))
    def keep_up(self, keys: Keys, rounds: int) -> None:
        """Finish each send before the next, so that finished jobs pile up behind any late one."""
        for _ in range(rounds):
            self.application.send(self.application.new_jobs(keys, QUOTA_BYTES // 3 // len(keys)))
            self.application.process_all()

    @rule(index=indexes)
    def restart_consumers(self, index: int) -> None:
        self.application.restart_workers(_pick(self.model.ledgers, index))

    @rule(index=indexes, count=st.integers(1, 3))
    def join(self, index: int, count: int) -> None:
        ledger = _pick(self.model.ledgers, index)
        limit = MAX_STREAM_CONSUMERS if ledger.is_stream else 2
        for _ in range(min(count, limit - len(self.application.workers_of(ledger)))):
            self.application.start_worker(ledger)
            if ledger.name == "checkpoint":  # It hands over the positions of the received messages.
                self.application.disturb_workers(ledger)

    @rule(index=indexes, finishes=st.booleans())
    def leave(self, index: int, finishes: bool) -> None:
        """Close one of several consumers. Closing must store its last acknowledgements."""
        worker = _pick(self.application.workers, index)
        if len(self.application.workers_of(worker.ledger)) > 1:
            self.application.receive(worker, 3)
            if finishes:
                self.application.acknowledge(worker, flush=False)
            self.application.stop_worker(worker)

    @rule(key=st.sampled_from(KEYS))
    def get_stuck(self, key: str) -> None:
        """Stop acknowledging this key instead of the previous one, wherever it can be isolated."""
        for ledger in self._streams:
            ledger.stuck_key = None if ledger.is_exclusive else key
        self.application.send(self.application.new_jobs([key, *KEYS]))
        self.application.process_all()

    @rule(index=indexes)
    def skip_held_job(self, index: int) -> None:
        """Skip a job that a stream's consumer holds, as an operator does with a stuck one."""
        self._commit_transactions()
        held = [
            (worker.ledger, job, message.message_id)
            for worker in self.application.workers
            for job, message in worker.held
            if worker.ledger.is_stream and job in worker.ledger.owed and not worker.ledger.is_in_doubt(job)
        ]
        if held:
            ledger, job, at = _pick(held, index)
            self.site.admin.skip(
                self.topic, ledger.name, message={"segmentId": at.segment_id, "offset": at.offset}
            )
            self._move(ledger, skipped=[job], replayed=[])

    @rule()
    def expect_progress(self) -> None:
        """Check that the streams deliver every job, except those of a stuck key."""
        self._commit_transactions()
        self.application.send(self.application.new_jobs(MANY_KEYS))
        _eventually(self._work_off_unblocked)

    @rule(index=indexes)
    def toggle_exclusive(self, index: int) -> None:
        if self._streams and not self.model.is_replicated:
            ledger = _pick(self._streams, index)
            ledger.is_exclusive, ledger.stuck_key = not ledger.is_exclusive, None
            self.site.admin.set_subscription_exclusive(self.topic, ledger.name, exclusive=ledger.is_exclusive)

    @rule(index=indexes)
    def connect_failover_consumer(self, index: int) -> None:
        """Let a classic consumer rejoin the key ranges. That must keep exactly the unacknowledged jobs."""
        if not self._streams:
            return
        ledger = _pick(self._streams, index)
        self.application.stop_workers(ledger)
        subscribe = commands.Subscribe(
            topic=f"persistent://{self.topic}",
            subscription=ledger.name,
            sub_type=commands.SubType.FAILOVER,
            consumer_id=1,
            request_id=1,
        )

        def await_leaves() -> str | None:
            consumers = self.site.admin.get_assignments(self.topic, ledger.name)["consumers"]
            return f"{ledger.name} still has {consumers}." if consumers else None

        _eventually(await_leaves)
        with RawClient(self.site.binary_url, role=APPLICATION) as client:
            client.request(subscribe, commands.Success)
            client.request(commands.CloseConsumer(consumer_id=1, request_id=2), commands.Success)
        self.application.start_worker(ledger)

    @rule()
    def cut_connections(self) -> None:
        self.site.cut_connections()
        for ledger in self.model.ledgers:
            self.application.disturb_workers(ledger)

    @rule(site=indexes, index=indexes, change=st.sampled_from(["split", "merge", "rebucket"]))
    def change_layout(self, site: int, index: int, change: str) -> None:
        admin = _pick(self.sites, site).admin
        segments = sorted(
            admin.get_topic(self.topic)["segments"].values(), key=lambda s: s["hashRange"]["start"]
        )
        active = [each["segmentId"] for each in segments if each["state"] == "ACTIVE"]
        if change == "rebucket":
            with suppress(BucketCountUnchanged):
                admin.rebucket(self.topic, _pick(active, index), 1 + index % 4)
        elif len(active) == 1 or (change == "split" and len(active) < MAX_SEGMENTS):
            admin.split(self.topic, _pick(active, index))
        else:
            admin.merge(self.topic, active[index % (len(active) - 1) :][:2])

    @rule(quota=quotas)
    def set_quota(self, quota: dict[str, Any]) -> None:
        for site in self.sites:
            site.admin.remove_quota(self.topic)
        if quota:
            self.site.admin.set_quota(self.topic, **quota)
        self.model.set_quota(quota)

    @rule(index=indexes, position=indexes, restart=st.booleans())
    def seek(self, index: int, position: int, restart: bool) -> None:
        """Seek to the start, to the storage time of a message, or past the last one.

        A checkpoint group restores its start instead.
        """
        ledger = _pick(self.model.ledgers, index)
        before = self._readable(ledger)
        times_ms = sorted({0, *before.values(), max(before.values(), default=0) + 1})
        time_ms = times_ms[position * (len(times_ms) - 1) // MAX_INDEX]
        if ledger.name == "checkpoint":
            time_ms = 0
            start = Checkpoint.earliest(self.site.admin.get_positions(self.topic)["incarnation"])
            self.application.workers_of(ledger)[0].consumer.restore(start)
        elif time_ms == times_ms[-1] and not (restart or self.model.is_replicated):
            self.site.admin.clear_backlog(self.topic, ledger.name)
        else:
            self.site.admin.seek(self.topic, ledger.name, time_ms)
        after = self._readable(ledger)
        self._move(
            ledger,
            skipped=[job for job, stored_ms in (before | after).items() if stored_ms < time_ms],
            replayed=[job for job, stored_ms in after.items() if stored_ms >= time_ms and job in before],
        )
        # A peer's message can have arrived on either side of the seek.
        ledger.repeatable |= after.keys() - before.keys() - ledger.owed
        if restart:
            self.application.restart_workers(ledger)

    @rule(index=indexes)
    def recreate_subscription(self, index: int) -> None:
        if self.site is not self.sites[0]:  # The peer would replace a deleted copy first.
            return
        ledger = _pick(self.model.ledgers, index)
        before = self._readable(ledger)
        self.application.stop_workers(ledger)
        self.site.admin.delete_subscription(self.topic, ledger.name, force=True)
        self._subscribe(ledger)
        after = self._readable(ledger)
        self._move(ledger, skipped=(before.keys() | ledger.droppable) - after.keys(), replayed=after)
        ledger.dropped, ledger.shares_progress = 0, False
        self.application.start_worker(ledger)

    @rule()
    def pass_time(self) -> None:
        """Let short delays, the TTL and the periodic tasks take effect."""
        time.sleep(1.2)

    @rule()
    def settle(self) -> None:
        """Finish all work and account for every job. The finished jobs must then make room for another."""
        self._commit_transactions()
        _eventually(self._work_off_unblocked)
        for ledger in self._streams:
            ledger.stuck_key = None
        self._drain()
        stored = self._stored_anywhere()
        for ledger in self.model.ledgers:
            ledger.write_off(stored=stored)
        _eventually(self._send_probe)

    def _set_up(self, names: list[str]) -> None:
        for name in names:
            ledger = Ledger(name, SUBSCRIPTIONS[name][1], is_exclusive=name == "exclusive")
            self._subscribe(ledger)
            self.model.ledgers.append(ledger)

    def _subscribe(self, ledger: Ledger) -> None:
        self.site.admin.create_subscription(
            self.topic,
            ledger.name,
            kind=ledger.kind,
            exclusive=ledger.is_exclusive,
            replicated=self.model.is_replicated,
            roles=[APPLICATION],
        )

    def _commit_transactions(self) -> None:
        for transaction in list(self.application.transactions):
            self.application.end(transaction, commit=True)

    def _move(self, ledger: Ledger, *, skipped: Collection[Job], replayed: Collection[Job]) -> None:
        self.model.move(ledger, skipped=skipped, replayed=replayed)
        self.application.disturb_workers(ledger)

    def _drain(self) -> None:
        _eventually(lambda: self._work_off_backlog() or self._find_missing())

    def _work_off_unblocked(self) -> str | None:
        self.application.process_all()
        for ledger in self._streams:
            if waiting := self.model.find_unblocked(ledger, site=self.site.name):
                assignments = self.site.admin.get_assignments(self.topic, ledger.name)
                return (
                    f"{ledger.name} withholds {waiting}. The stuck key is {ledger.stuck_key}. {assignments}"
                )
            if not self.model.is_replicated:
                backlog = self.site.admin.get_subscription(self.topic, ledger.name)["msgBacklog"]
                in_doubt = set(filter(ledger.is_in_doubt, self.model.jobs))
                if not len(ledger.owed - in_doubt) <= backlog <= len(ledger.owed | in_doubt):
                    return f"{ledger.name} has a backlog of {backlog}, and the stuck jobs are {ledger.owed}."
        return None

    def _work_off_backlog(self) -> str | None:
        """Process what the consumers get. Return a problem unless only the late jobs remain."""
        self.application.process_all()
        for ledger in self.model.ledgers:
            backlog = self.site.admin.get_subscription(self.topic, ledger.name)["msgBacklog"]
            late = set(filter(ledger.is_late, self._stored(self.site))) if ledger.is_queue else set()
            if not len(late & ledger.owed - ledger.droppable - ledger.repeatable) <= backlog <= len(late):
                return f"{ledger.name} has a backlog of {backlog}, and the late jobs are {late}."
        return None

    def _find_missing(self) -> str | None:
        self._read_dead_letters()
        stored = self._stored_anywhere()
        usages = [site.admin.get_quota(self.topic)["usage"]["subscriptions"] for site in self.sites]
        for ledger in self.model.ledgers:
            counted = sum(usage[ledger.name]["missedMessages"] for usage in usages if ledger.name in usage)
            if missing := ledger.unaccounted(stored=stored, counted=counted):
                return f"{ledger.name} counts {counted} drops, and has not received {missing}."
        return None

    def _send_probe(self, key: str | None = None, **options: int) -> str | None:
        is_stored = self.application.send(self.application.new_jobs([key], **options))
        return None if is_stored else "The quota rejects producers although no job is due."

    def _scale_around_stuck_key(self) -> None:
        """Check that the other keys pass a stuck one, across a join, a split, a merge and a leave."""
        if all(ledger.is_exclusive for ledger in self._streams):
            return
        self.set_quota({})
        for ledger in self._streams:
            self.application.restart_workers(ledger)  # A disturbed worker may repeat jobs.
        self.get_stuck("ada")
        for change in ("split", "merge"):
            self.send_backlog(has_one_key=False)
            for ledger in self._streams:
                self.application.start_worker(ledger)
            self.change_layout(site=0, index=0, change=change)
        self.leave(index=-1, finishes=True)
        self.send_backlog(has_one_key=False)
        self.settle()

    def _abort_batch_with_bad_job(self) -> None:
        """Abort each queue's transactions until the attempts run out. Only the bad job may be given up."""
        self.set_quota({})
        for ledger in [each for each in self.model.ledgers if each.is_queue]:
            self.application.restart_workers(ledger)  # A disturbed worker may lose attempts of healthy jobs.
        self.application.send(self.application.new_jobs(["ada"] * 3, bad=1))
        for index, worker in enumerate(self.application.workers):
            if worker.ledger.is_queue:
                self.process_in_transactions(index, ["ada"], rounds=2 * MAX_DELIVERIES, commit=True)
        self._drain()

    def _interrupt_pending_delivery(self) -> None:
        """Interrupt each consumer while a job waits. The next drain must still deliver that job."""
        self.set_quota({})
        _eventually(self._send_probe)
        for worker in self.application.workers:
            self.application.receive(worker, 100, interrupt_at=1)

    def _fill_quota_behind_late_job(self) -> None:
        """Check that a finished job makes room although a late one precedes it."""
        self.set_quota({})
        _eventually(lambda: self._send_probe("ada", delay_seconds=LATE_SECONDS))
        _eventually(lambda: self._send_probe("ada", size_bytes=3 * QUOTA_BYTES))
        finished = self.model.jobs[-1]
        self._drain()
        self.set_quota({"storage_bytes": QUOTA_BYTES, "action": "reject"})
        problem = f"The finished {finished} still fills the quota."
        _eventually(lambda: problem if finished in self._stored(self.site) else None)

    def _read_dead_letters(self) -> None:
        for site in self.sites:
            for ledger in [each for each in self.model.ledgers if each.is_queue]:
                with suppress(TopicNotFound):
                    for message in _browse(site.admin, f"{self.topic}-{ledger.name}-DLQ"):
                        self._note_dead_letter(site, ledger, message)

    def _note_dead_letter(self, site: Installation, ledger: Ledger, message: Any) -> None:
        if (identity := (site.name, ledger.name, message["offset"])) in self._dead_letters:
            return
        self._dead_letters.add(identity)
        job = self.model.jobs[job_number(message["value"])]
        self.model.check_dead_letter(ledger, job)
        assert message["properties"]["deliveries"] == str(MAX_DELIVERIES), message
        ledger.finish([job], certain=False)

    def _readable(self, ledger: Ledger) -> dict[Job, int]:
        """Return the storage time in milliseconds of each job to which the subscription can seek.

        Only queues read the unfinished jobs that are kept below a segment's start offset.
        """
        segments = self.site.admin.get_positions(self.topic)["segments"]
        starts = {int(key): 0 if ledger.is_queue else each["startOffset"] for key, each in segments.items()}
        return {
            job: message["storedAtMs"]
            for job, message in self._stored(self.site).items()
            if message["offset"] >= starts[message["segmentId"]]
        }

    def _stored(self, site: Installation) -> dict[Job, Any]:
        messages = _browse(site.admin, self.topic)
        stored = {self.model.jobs[job_number(each["value"])]: each for each in messages}
        assert len(stored) == len(messages), f"{site.name} stores a job twice."
        return stored

    def _stored_anywhere(self) -> set[Job]:
        return {job for site in self.sites for job in self._stored(site)}


class ReplicatedTopicMachine(TopicMachine):
    """A topic that two installations replicate to each other, with consumers on one of them at a time."""

    @property
    def peer(self) -> Installation:
        return next(site for site in self.sites if site is not self.site)

    @rule(keys=keys, size_bytes=sizes)
    def send_on_peer(self, keys: Keys, size_bytes: int) -> None:
        self.application.site = self.peer
        self.application.send(self.application.new_jobs(keys, size_bytes))
        self.application.site = self.peer

    @rule(pause=st.booleans())
    def toggle_link(self, pause: bool) -> None:
        admin = self.site.admin
        (admin.pause_replication if pause else admin.resume_replication)(self.topic, self.peer.name)

    @rule(keys=keys)
    def overflow_link(self, keys: Keys) -> None:
        """Exceed the quota of a paused link, which then leaves its oldest messages out."""
        admin, peer = self.site.admin, self.peer.name
        admin.pause_replication(self.topic, peer)
        for key in keys:
            self.application.send(self.application.new_jobs([key], LINK_QUOTA_BYTES // 2))
        admin.enable_replication(self.topic, peer, backlog_quota_bytes=LINK_QUOTA_BYTES)
        limited_at_ms = time.time() * 1000

        def await_sweep() -> str | None:
            links = admin.get_replication(self.topic)["links"]
            return None if (links[0]["measuredAtMs"] or 0) > limited_at_ms else "The link is not measured."

        _eventually(await_sweep)
        admin.enable_replication(self.topic, peer, backlog_quota_bytes=2**30)
        admin.resume_replication(self.topic, peer)
        self.model.may_be_absent |= {(job, peer) for job in self.model.jobs if job.origin != peer}

    @rule(planned=st.booleans())
    def fail_over(self, planned: bool) -> None:
        """Move the clients to the peer. Only an unplanned move may repeat finished jobs."""
        for ledger in self.model.ledgers:
            self.application.stop_workers(ledger)
        self._read_dead_letters()
        if planned:
            self._synchronize()
        self.application.site = self.peer
        for ledger in self.model.ledgers:
            if not (planned and ledger.shares_progress):
                ledger.repeatable |= set(self.model.jobs) - ledger.owed
            self.application.start_worker(ledger)

    def _set_up(self, names: list[str]) -> None:
        """Checkpoint groups cannot be replicated."""
        super()._set_up([name for name in names if name != "checkpoint"] or ["queue"])
        for site, peer in (self.sites, self.sites[::-1]):
            site.admin.enable_replication(self.topic, peer.name)

        def await_copies() -> str | None:
            names = {each["name"] for each in self.peer.admin.list_subscriptions(self.topic)}
            return None if all(each.name in names for each in self.model.ledgers) else "A copy is missing."

        _eventually(await_copies)

    def _move(self, ledger: Ledger, *, skipped: Collection[Job], replayed: Collection[Job]) -> None:
        """A replay applies to one installation, so the other may or may not deliver its jobs."""
        super()._move(ledger, skipped=skipped, replayed=replayed)
        ledger.repeatable.update(replayed)
        self.model.may_be_absent |= {(job, self.peer.name) for job in replayed}

    def _drain(self) -> None:
        """Work on each installation in turn, because a job in a gap exists on only one of them."""
        self._resume_links()
        for _ in self.sites:
            _eventually(self._work_off_backlog)
            self.fail_over(planned=False)
        super()._drain()

    def _synchronize(self) -> None:
        """Wait until the peer has the acknowledgements."""
        self._resume_links()
        ready_at_ms = (time.time() + EXCHANGE_SECONDS) * 1000

        def await_exchange() -> str | None:
            for ledger in [each for each in self.model.ledgers if each.shares_progress]:
                status = self.site.admin.get_subscription_replication(self.topic, ledger.name)
                if (status["exchangedAtMs"] or 0) < ready_at_ms:
                    return f"{ledger.name} is not exchanged: {status}"
            return None

        _eventually(await_exchange)

    def _resume_links(self) -> None:
        for site, peer in (self.sites, self.sites[::-1]):
            site.admin.resume_replication(self.topic, peer.name)


def _pick(items: Sequence[T], index: int) -> T:
    return items[index % len(items)]


def _browse(admin: Admin, topic: str) -> list[Any]:
    page = admin.browse_messages(topic, count=1000, max_value_bytes=16)
    messages = page["messages"]
    while page["hasMore"]:
        page = admin.browse_messages(topic, cursor=page["cursor"], count=1000, max_value_bytes=16)
        messages += page["messages"]
    return messages


def _eventually(attempt: Callable[[], str | None]) -> None:
    """Repeat `attempt` until it returns no problem."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while problem := attempt():
        assert time.monotonic() < deadline, problem
        time.sleep(0.2)
