"""Ordered delivery under seeded disturbances, on a virtual clock."""

import os
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any

import msgspec
import pytest

from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.domain.keyspace import bucket_hash
from scalable.domain.subscriptions.pending import MAX_KEY_HASH
from scalable.domain.subscriptions.pending_messages import PendingMessages, Verdict
from scalable.metadata import pending
from scalable.services.controller import assignment, sessions
from tests.support.simulation.journal import Check, Violation
from tests.support.simulation.run import simulate
from tests.support.simulation.scenario import Scenario, Style
from tests.support.simulation.stores import SqlStore

pytestmark = pytest.mark.core


def list_seeds(count: int) -> range:
    """`SIMULATION_SEEDS` replaces the sample by one seed or by a range, such as `0-999`."""
    first, _, last = os.environ.get("SIMULATION_SEEDS", f"0-{count - 1}").partition("-")
    return range(int(first), int(last or first) + 1)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", list_seeds(60))
def test_guarantees_hold_in_memory(seed: int) -> None:
    simulate(Scenario.draw(seed))


@pytest.mark.sweep(rest="nightly")
@pytest.mark.django_db
@pytest.mark.parametrize("seed", list_seeds(5))
def test_guarantees_hold_on_postgresql(seed: int) -> None:
    simulate(Scenario.draw(seed), SqlStore)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_seed_replays_exactly(seed: int) -> None:
    def list_steps() -> list[str]:
        return [step for step in map(str, simulate(Scenario.draw(seed)).steps) if "session_id" not in step]

    assert list_steps() == list_steps()


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("style", ["each", "worker"])
def test_ranges_without_keys_do_not_divide_all_of_a_deep_backlog(style: Style) -> None:
    scenario = replace(
        JOIN_DURING_A_BATCH, style=style, keys="few", consumers=4, backlog=1, backlog_changes=20, failing=0
    )
    assert simulate(scenario).most_divided_segments <= 16  # Of 31.


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 4])
def test_healthy_keys_keep_up_while_others_fail_slowly_and_recover(concurrency: int) -> None:
    """The healthy keys need about 70 % of the handlers, and the others 15 %."""
    scenario = replace(
        OUTAGE,
        concurrency=concurrency,
        handler_seconds=0.2 * concurrency,
        failing=0.2,
        timeout_seconds=2,
        outage_seconds=200,
        seconds=300,
        messages=1_250,
        publish_rounds=1_250,
        backlog=0,
    )
    entries = simulate(scenario).journal.entries.values()
    healthy = [each for each in entries if not each.siblings[0].failures]
    assert max(each.started_at - each.published_at for each in healthy) < 10
    assert all(each.started_at < 250 for each in entries if each.failures)


@pytest.mark.nightly
@pytest.mark.parametrize("concurrency", [2, 8])
def test_retries_that_time_out_leave_handlers_for_healthy_keys(concurrency: int) -> None:
    scenario = replace(
        OUTAGE,
        concurrency=concurrency,
        handler_seconds=0.01,
        slowest_seconds=0.01,
        failing=0.4,
        timeout_seconds=5,
        retry_seconds=1,
        outage_seconds=60,
        seconds=60,
        messages=300,
        publish_rounds=300,
        backlog=0,
    )
    entries = simulate(scenario).journal.entries.values()

    healthy = [entry for entry in entries if not entry.siblings[0].failures]
    assert max(entry.started_at - entry.published_at for entry in healthy) < 1


@pytest.mark.slow
def test_retries_and_recovered_keys_do_not_wait_for_a_backlog() -> None:
    scenario = replace(OUTAGE, failing=0.1, outage_seconds=40, seconds=40, messages=800, backlog=1)
    entries = simulate(scenario).journal.entries.values()
    assert max(each.siblings[1].started_at for each in entries if each.failures) < 100  # Of 160 s.


# Faults that the simulation must notice

JOIN_DURING_A_BATCH = replace(
    Scenario.draw(0),
    style="timer",
    keys="many",
    segments=1,
    consumers=1,
    messages=120,
    backlog=0.8,
    handler_seconds=0.2,
    slowest_seconds=0.2,
    commit_seconds=20,
    retry_seconds=10,
    outage_seconds=inf,
    timeout_seconds=0,
    max_delay_seconds=0.005,
    has_callbacks=False,
    events=((4, "join"),),
)
OUTAGE = replace(
    JOIN_DURING_A_BATCH, style="worker", concurrency=1, retry_seconds=2, has_tight_bounds=False, events=()
)


def assign_to_disconnected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sessions, "report_disconnected", lambda **_: None)


def keep_retry_delays_in_the_worker(patch: pytest.MonkeyPatch) -> None:
    """The delay holds until a key's range moves."""
    release = assignment.release_owned

    def release_and_forget(*, subscription_id: int, releases: Any) -> Any:
        keys = [
            msgspec.structs.replace(key, due_at_ms=0)
            for key in pending.read_keys(subscription_id, range(MAX_KEY_HASH + 1))
            if any(each.key.has_hash(bucket_hash(key.key_id)) for each in releases)
        ]
        pending.write_keys(subscription_id, keys)
        return release(subscription_id=subscription_id, releases=releases)

    patch.setattr(assignment, "release_owned", release_and_forget)


def release_without_recording(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OwnedRange, "may_be_released", property(lambda it: it.is_releasing and not it.is_attached))


def wait_for_commits_before_a_release(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StreamReceiveQueue, "_hold_unfinished", lambda *_: None)


def ignore_blocked_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PendingMessages, "decide", lambda *_: Verdict.DELIVER)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("restore", "check", "changes"),
    [
        (
            assign_to_disconnected,
            Check.DISCONNECTED,
            {"style": "each", "consumers": 3, "backlog": 1, "events": ((20, "crash"), (25, "split"))},
        ),
        (keep_retry_delays_in_the_worker, Check.RETRY_DELAY, {"style": "worker", "failing": 0.5}),
        (release_without_recording, Check.REPEAT, {}),
        (wait_for_commits_before_a_release, Check.JOINER, {}),
        (ignore_blocked_keys, Check.ORDER, {}),
    ],
)
def test_restored_fault_is_found(
    monkeypatch: pytest.MonkeyPatch,
    restore: Callable[[pytest.MonkeyPatch], None],
    check: Check,
    changes: dict[str, Any],
) -> None:
    simulate(scenario := replace(JOIN_DURING_A_BATCH, **changes))
    restore(monkeypatch)
    with pytest.raises(Violation) as raised:
        simulate(scenario)
    assert raised.value.check is check


def test_worker_that_is_stopped_while_it_joins_keeps_no_keys() -> None:
    simulate(Scenario.draw(524))
