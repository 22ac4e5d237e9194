"""Find the safeguards that a list of changes switches off. A file does that by merely omitting them."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from operator import gt
from typing import Any, NamedTuple

from scalable.domain import visible_fields
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import (
    DEDUPLICATION,
    DELETION_PROTECTION,
    REPLICATED,
    ROLES,
    SCHEMA_STRATEGY,
    VISIBLE_FIELDS,
    Setting,
)
from scalable.domain.effects import Effect
from scalable.domain.names import TopicName
from scalable.domain.replication import find_peer
from scalable.domain.schemas import Strategy
from scalable.metadata import subscriptions
from scalable.metadata.replication import progress
from scalable.services.effects.proposals import FinalState


class Safeguard(NamedTuple):
    """`is_weakened` takes the old and the new value. `consequence` continues "This change"."""

    setting: Setting
    is_weakened: Callable[[Any, Any], bool]
    consequence: str


SAFEGUARDS = (
    Safeguard(DELETION_PROTECTION, gt, "removes the protection against deletion"),
    Safeguard(DEDUPLICATION, gt, "lets Pulsar's producers store a message twice when they retry"),
    Safeguard(
        SCHEMA_STRATEGY,
        lambda old, new: Strategy(new).accepts_more_than(Strategy(old)),
        "accepts new schemas that are refused now",
    ),
    Safeguard(
        VISIBLE_FIELDS,
        lambda old, new: not set(new) <= {*old, visible_fields.NONE},
        "shows more of each message to the roles with the inspect permission",
    ),
)


def list_lost_safeguards(changes: Sequence[Change], state: FinalState) -> Iterator[tuple[int, Effect]]:
    for safeguard in SAFEGUARDS:
        for cause, old, new in state.list_replaced(safeguard.setting):
            if safeguard.is_weakened(old, new):
                scope = changes[cause].scope
                topic = scope if isinstance(scope, TopicName) else None
                yield cause, Effect("removes_safeguard", topic, detail=safeguard.consequence)

    yield from _list_unshared_progress(changes)
    yield from _list_merged_progress(changes)


def _list_merged_progress(changes: Sequence[Change]) -> Iterator[tuple[int, Effect]]:
    """Only their roles may be keeping two subscriptions with the same name apart."""
    new_roles = {
        index: change
        for index, change in enumerate(changes)
        if change.setting is ROLES and change.new != change.old
    }
    if not new_roles:
        return

    conflicts = progress.list_conflicts(
        {change.incarnation for change in new_roles.values() if change.incarnation}
    )
    detail = "merge the subscription with a peer's, so that each skips what the other has acknowledged"
    for cause, change in new_roles.items():
        if (change.incarnation, change.subscription) in conflicts:
            effect = Effect(
                "unknown", change.topic, change.subscription, precision="not_counted", detail=detail
            )
            yield cause, effect


def _list_unshared_progress(changes: Sequence[Change]) -> Iterator[tuple[int, Effect]]:
    ending = [
        (index, change, change.incarnation)
        for index, change in enumerate(changes)
        if change.setting is REPLICATED and change.old is True and change.incarnation
    ]
    if not ending:
        return

    peers = defaultdict(list)
    for record in subscriptions.list_for_topics(list({incarnation for _, _, incarnation in ending})):
        if peer := find_peer(record.name):
            peers[record.incarnation].append(peer)

    for cause, change, incarnation in ending:
        if names := ", ".join(sorted(peers[incarnation])):
            detail = f"stops sharing the progress with {names}, so a failover would repeat messages"
            yield cause, Effect("removes_safeguard", change.topic, change.subscription, detail=detail)
