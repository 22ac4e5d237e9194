"""The resumes of different topics share statements, but not their results, waits or failures."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import psycopg
import pytest
from django.db import DataError, connection
from django.test.utils import CaptureQueriesContext

from scalable.db.lookups import Returned, run_group
from scalable.domain.access import Subject
from scalable.domain.errors import SessionSuperseded, SubscriptionForbidden, TopicNotFound
from scalable.node.coalescing import GroupedCalls
from scalable.node.executor import ServiceExecutor
from scalable.services.controller import assignment, sessions
from scalable.services.controller.sessions import ConsumerSession, Leadership
from scalable.services.messages import streams
from scalable.services.subscriptions import lifecycle
from tests.support.services.consumer_group import URL, Group, new_node
from tests.support.topology import make_topic, topic_name

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def groups() -> list[Group]:
    node_id = new_node()
    made = [Group(make_topic(f"topic-{count}", segments=count), node_id=node_id) for count in (1, 2, 3)]
    for group in made:
        group.join("a")
    return made


@pytest.fixture
async def grouped(groups: list[Group]) -> AsyncIterator[GroupedCalls]:
    executor = ServiceExecutor(threads=1)
    yield GroupedCalls(executor.call)
    await asyncio.to_thread(executor.close)


def list_resume_calls(group: Group) -> list[Callable[[], object]]:
    name, record, leader = group.topic.name, group.subscription, group.leader
    led: dict[str, Any] = {"leader": leader, "subscription_id": record.subscription_id}
    claims = [lifecycle.OwnershipClaim(*unit) for unit in group.units("a").items()]
    return [
        partial(sessions.acquire_leadership, name=name, node_id=leader.node_id),
        partial(sessions.registrations, incarnation=record.incarnation),
        partial(sessions.find_or_create, name=name, subscription="s", subscription_id=record.subscription_id),
        partial(sessions.register_consumers, **led, sessions=[ConsumerSession("a", reconnecting=True)]),
        partial(assignment.assignments, **led),
        partial(assignment.assignment_version, **led),
        partial(lifecycle.verify_ownership, subscription=record, consumer="a", claims=claims),
        partial(lifecycle.owned, subscription=record),
        partial(streams.topic_exists, incarnation=record.incarnation),
    ]


def test_many_topics_resume_with_the_statements_of_one(groups: list[Group]) -> None:
    calls = [call for group in groups for call in list_resume_calls(group)]
    with CaptureQueriesContext(connection) as alone:
        expected = [Returned(call()) for call in calls]
    with CaptureQueriesContext(connection) as together:
        assert run_group(calls) == expected
    assert len(together) == len(alone) / len(groups)


async def test_unmarked_service_runs_once(groups: list[Group], grouped: GroupedCalls) -> None:
    starts = []

    def service() -> bool:
        starts.append("started")
        return streams.topic_exists(incarnation=groups[0].topic.incarnation)

    assert await grouped.call(0, service)
    assert starts == ["started"]


@pytest.mark.parametrize("rows", ["scalable_topic WHERE id", "scalable_controllerlease WHERE topic_id"])
def test_takeover_leaves_out_a_locked_topic(groups: list[Group], rows: str) -> None:
    sessions.remove_node(node_id=groups[0].leader.node_id)
    acquire = partial(sessions.acquire_leadership, node_id=new_node())
    locked, *free = [group.topic for group in groups]
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute(f"SELECT FROM {rows} = {locked.incarnation} FOR NO KEY UPDATE")
        outcomes = run_group([partial(acquire, name=topic.name) for topic in (locked, *free)])
    assert outcomes == [None, *(Returned(Leadership(each.incarnation, 2, URL, True)) for each in free)]


async def test_consumers_of_one_topic_start_one_term(groups: list[Group], grouped: GroupedCalls) -> None:
    await grouped.call(0, sessions.remove_node, node_id=groups[0].leader.node_id)
    name, node_id = groups[0].topic.name, await grouped.call(0, new_node)
    calls = (grouped.call(name, sessions.acquire_leadership, name=name, node_id=node_id) for _ in range(3))
    assert [each.term for each in await asyncio.gather(*calls)] == [2, 2, 2]


async def test_each_call_gets_its_own_outcome(groups: list[Group], grouped: GroupedCalls) -> None:
    name, find = groups[0].topic.name, partial(lifecycle.find_assigned, subscription="s")
    record = await grouped.call(0, find, name=name)
    calls: list[Callable[[], Any]] = [
        partial(find, name=name),
        partial(sessions.find_or_create, name=name, subscription="new"),
        partial(find, name=topic_name("missing")),
        partial(find, name=name, subject=Subject("stranger")),
        partial(lifecycle.verify_session, record.subscription_id, "a", "another session"),
    ]
    outcomes = await asyncio.gather(*(grouped.call(0, call) for call in calls), return_exceptions=True)
    assert [getattr(each, "name", type(each)) for each in outcomes] == [
        *("s", "new", TopicNotFound, SubscriptionForbidden, SessionSuperseded)
    ]


async def test_invalid_parameter_fails_only_its_call(grouped: GroupedCalls) -> None:
    calls = (grouped.call(0, lifecycle.verify_session, 0, name, "session") for name in ("\0", "a"))
    invalid, valid = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(invalid, DataError)
    assert valid is None
