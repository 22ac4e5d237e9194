"""The cost of replication follows the traffic, and a quiet link still notices changes within seconds."""

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from django.db import connection

from scalable.metadata.replication.links import LinkLease
from scalable.models import ReplicationLink, SubscriptionReplication
from scalable.replicator import STEPS_PER_PEER, LinkReplicator, Replicator
from scalable.services.access.authorization import mint_token
from scalable.services.replication import rules, subscriptions
from tests.support.replicated_subscriptions import admin, backlog, consume, run, subscribe
from tests.support.replication import PEER_ROLE, TOPIC, Link, Site

pytestmark = pytest.mark.slow


class Simulation:
    """Runs east's replicator and the sweeps of both sides in this thread, on a replaced clock."""

    def __init__(self, east: Site, west: Site, monkeypatch: pytest.MonkeyPatch) -> None:
        self._east, self._west = east, west
        self._replicator = Replicator()
        self._now = 1.0
        self._counts: Counter[str] = Counter()
        self.is_peer_old = False
        west.handle = self._serve

        clock = SimpleNamespace(monotonic=self._read_clock, time=lambda: 0)
        monkeypatch.setattr("scalable.replicator.time", clock)
        monkeypatch.setattr("scalable.services.replication.subscriptions.time", clock)
        monkeypatch.setattr("scalable.replicator.threading", SimpleNamespace(Thread=self._make_thread))

    def run(self, seconds: int) -> Counter[str]:
        """Return the number of `statements` and `steps`, and of the requests by the end of their path."""
        self._counts = Counter()
        with ExitStack() as stack:
            for site in (self._west, self._east):
                stack.enter_context(site)
                stack.enter_context(connection.execute_wrapper(self._count_statement))
            for _ in range(seconds):
                self._run_second()
        return self._counts.copy()

    def _run_second(self) -> None:
        self._now += 1
        self._replicator._poll()
        self._finish_threads()
        self._replicator._start_due_steps()
        self._finish_threads()

        if int(self._now) % 5 == 0:
            rules.sweep_links(seconds=60)
            for site in (self._east, self._west):
                with site:
                    subscriptions.sweep(seconds=60)

    def _finish_threads(self) -> None:
        finished = self._replicator._finished
        while not finished.empty() and (finish := finished.get()):
            finish()

    def _read_clock(self) -> float:
        self._now += 1e-6
        return self._now

    def _make_thread(self, *, target: Callable[..., None], args: Any, daemon: bool) -> SimpleNamespace:
        self._counts["steps"] += target == self._replicator._step
        return SimpleNamespace(start=lambda: target(*args))

    def _count_statement(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        self._counts["statements"] += 1
        return execute(*arguments)

    def _serve(self, request: httpx.Request) -> httpx.Response:
        kind = request.url.path.rpartition("/")[2]
        self._counts[kind] += 1
        if kind == "summaries" and self.is_peer_old:
            request = httpx.Request("POST", f"{request.url}/unknown", headers=request.headers)
        return self._west.serve(request)


@pytest.fixture
def simulation(east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    return Simulation(east, west, monkeypatch)


@pytest.mark.nightly
def test_idle_topic_costs_one_shipment_per_check(east: Site, west: Site, simulation: Simulation) -> None:
    subscribe(east)
    east.produce(3)  # A backlog that nobody consumes is idle too.
    simulation.run(15)
    alone = simulation.run(15)

    for name in ("a", "b", "c"):
        admin(east).create_topic(f"public/default/{name}")
        admin(east).create_subscription(f"public/default/{name}", "s", kind="QUEUE", replicated=True)
    simulation.run(15)
    for site in (east, west):
        with site:
            SubscriptionReplication.objects.update(exchanged_at=None)
    reported_at_ms = admin(west).get_subscription_replication(TOPIC, "s")["peers"][0]["reportedAtMs"]
    together = simulation.run(15)

    assert [together[kind] for kind in ("summaries", "steps", "messages", "progress")] == [15, 4, 4, 0]
    assert 0 < (together["statements"] - alone["statements"]) / 3 / 15 < 1.3
    for site in (east, west):
        status = admin(site).get_subscription_replication(TOPIC, "s")
        assert status["exchangedAtMs"]
        assert (status["peers"][0]["reportedAtMs"] or 0) > (reported_at_ms or 0)
    assert admin(west).check_failover()["status"] == "ready"


@pytest.mark.nightly
def test_quiet_link_notices_changes_on_either_side(east: Site, west: Site, simulation: Simulation) -> None:
    simulation.run(4)
    east.produce(1)
    counts = simulation.run(5)
    assert (counts["steps"], counts["progress"], len(west.messages())) == (1, 0, 1)

    subscribe(east)
    for active, standby in ((east, west), (west, east)):
        east.produce(3)
        simulation.run(7)
        assert (simulation.run(1)["progress"], backlog(standby) > 0) == (0, True)
        consume(active)
        simulation.run(2)
        assert backlog(standby) == 0

    admin(east).pause_subscription(TOPIC, "s")
    simulation.run(1)
    assert admin(west).check_failover()["status"] == "not_ready"


@pytest.mark.nightly
def test_peer_without_summaries_exchanges_every_second_until_it_is_upgraded(
    east: Site, west: Site, simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.replicator.REFUSED_SECONDS", 10)
    simulation.is_peer_old = True
    subscribe(east)
    east.produce(3)
    assert simulation.run(6)["summaries"] == 1
    consume(west)
    assert (simulation.run(2)["progress"], backlog(east)) == (2, 0)

    simulation.is_peer_old = False
    simulation.run(6)
    assert simulation.run(3)["progress"] == 0


@pytest.mark.nightly
def test_only_the_role_of_a_source_gets_summaries_and_renews_reports(
    east: Site, west: Site, link: Link
) -> None:
    def ask(role: str) -> tuple[list[str], bool | None]:
        activity = {TOPIC.path: {"s": {"term": 9, "hasConsumers": True}}}
        response = httpx.post(
            f"{west.url}/admin/v2/scalable-replication/summaries",
            json={"lineageId": lineage_id, "topics": [TOPIC.path, "no topic"], "activity": activity},
            headers={"Authorization": f"Bearer {mint_token(role=role)}"},
        )
        (peer,) = admin(west).get_subscription_replication(TOPIC, "s")["peers"]
        return list(response.json()["summaries"]), peer["hasConsumers"]

    lineage_id = admin(east).get_installation()["lineageId"]
    subscribe(east)
    run(link, steps=1)
    admin(west).grant_on_namespace("public/default", "impostor", ["replicate"])
    admin(west).grant_on_namespace("public/default", PEER_ROLE, ["lookup"])
    assert ask("impostor") == ask(PEER_ROLE) == ([], False)

    admin(west).grant_on_topic(TOPIC, PEER_ROLE, ["replicate"])
    assert ask(PEER_ROLE) == ([TOPIC.path], True)


@pytest.mark.nightly
@pytest.mark.parametrize("are_many_busy", [False, True])
def test_busy_and_quiet_links_do_not_wait_for_each_other(
    monkeypatch: pytest.MonkeyPatch, are_many_busy: bool
) -> None:
    monkeypatch.setattr(Replicator, "_step", lambda *_: None)  # No step ever reports its end.
    replicator = Replicator()
    for number in range(101):
        lease = LinkLease(ReplicationLink, number, 1, number, "west")
        replicator._links[lease] = LinkReplicator(lease)
        replicator._links[lease].is_busy = are_many_busy == (number < 100)
        replicator._due_at[lease] = number / 1_000

    replicator._start_due_steps()
    started = replicator._links.keys() - replicator._due_at.keys()
    assert {lease.row_id for lease in started} == {*range(STEPS_PER_PEER), 100}
