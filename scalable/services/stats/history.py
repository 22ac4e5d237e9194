"""Read the stats history of one topic, or of all topics that a caller can see."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from scalable.domain.access import Subject
from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.stats import Levels, Rates, Traffic, history_steps, reported_until_ms
from scalable.metadata.access import visibility
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.stats import history, lists
from scalable.metadata.subscriptions import subscriptions
from scalable.services.access.authorization import visible_scopes

MAX_SUBSCRIPTIONS = 6


class Point(NamedTuple):
    """One point of a chart: the mean rates during a time step, and the topics' size at its end.

    `rates` is None until the nodes have reported their traffic for the step.
    """

    time_ms: int
    rates: Rates | None
    levels: Levels


@dataclass(frozen=True, slots=True)
class History:
    """Points, oldest first. `subscriptions` has a (backlog, lag in milliseconds) pair for each point."""

    step_ms: int
    points: Sequence[Point]
    subscriptions: Mapping[str, Sequence[Sequence[int]]] = field(default_factory=dict)


def topic_history(*, name: TopicName, window_ms: int, subscription: str | None = None) -> History:
    """Return the history of a topic, and of one subscription or those with the largest backlogs.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    incarnation = subscriptions.get_incarnation(name)
    selected = _select_subscriptions(incarnation, subscription)
    now_ms = milliseconds(database_now())
    steps = history_steps(now_ms, window_ms)
    points = _read_points([incarnation], steps, now_ms)
    steps = steps[len(steps) - len(points) :]
    return History(
        steps.step, points, {key: history.read_progress(pk, steps) for key, pk in selected.items()}
    )


def cluster_history(*, subject: Subject, namespace: NamespaceName | None, window_ms: int) -> History:
    """Return the summed history of the topics that the subject can look up."""
    now_ms = milliseconds(database_now())
    steps = history_steps(now_ms, window_ms)
    topics = visibility.topics(visible_scopes(subject=subject), namespace)
    return History(steps.step, _read_points(topics, steps, now_ms))


def _select_subscriptions(incarnation: int, name: str | None) -> dict[str, int]:
    if name is None:
        criteria = lists.SubscriptionFilter(sort="backlog", descending=True)
        largest = lists.list_subscriptions([incarnation], criteria, limit=MAX_SUBSCRIPTIONS)
        return dict(sorted((each.name, each.subscription_id) for each in largest))
    validate_part(name, "subscription")
    found = subscriptions.find(incarnation, name)
    if found is None:
        raise SubscriptionNotFound(subscription=name)
    return {name: found.subscription_id}


def _read_points(topics: history.Topics, steps: range, now_ms: int) -> list[Point]:
    traffic = history.sum_traffic(topics, steps, by="start_ms")
    points: list[Point] = []
    for start_ms, levels in zip(steps, history.read_levels(topics, steps), strict=True):
        if points or any(levels) or start_ms in traffic:  # Omit the steps before the first data.
            end_ms = start_ms + steps.step
            reported_ms = min(end_ms, reported_until_ms(now_ms)) - start_ms
            rates = traffic.get(start_ms, Traffic()).rates(reported_ms) if reported_ms > 0 else None
            points.append(Point(min(end_ms, now_ms), rates, levels))
    return points
