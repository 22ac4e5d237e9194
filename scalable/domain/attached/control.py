"""Decide which changes this server may make to an attached topic."""

from dataclasses import dataclass, replace
from typing import Any, Literal

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.errors import ChangeUnsupported, TopicNotManaged
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import Layout, LayoutChange
from scalable.domain.topics.operations import OperationKind

Mode = Literal["observe", "advise", "manage"]
Override = dict[str, Any] | None
"""A topic's autoscale policy override in Pulsar. None differs from an empty override."""

STALE_AFTER_SECONDS = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """The state of an attached topic.

    Attributes:
        mode: The effective mode. `topic_mode` is the topic's own setting.
        stale: Whether the last poll failed or is too old.
        autoscaler_off: Whether Pulsar has confirmed that this server turned its autoscaler off.
        override_saved: Whether `saved_override` must eventually be restored in Pulsar.
        epoch_offset: The local epoch minus Pulsar's.
    """

    incarnation: int
    cluster: str
    remote_name: TopicName
    mode: Mode
    topic_mode: Mode | None
    stale: bool
    error: str | None
    polled_at_ms: int | None
    autoscaler_off: bool
    override_saved: bool
    saved_override: Override
    epoch_offset: int

    @property
    def managed(self) -> bool:
        """Whether this server may change the layout now."""
        return self.mode == "manage" and self.autoscaler_off and not self.stale

    def check_managed(self) -> None:
        """Raise TopicNotManaged unless this server may change the layout now."""
        if not self.managed:
            obstacle = "its data is stale" if self.stale else "Pulsar's autoscaler is not off yet"
            problem = obstacle if self.mode == "manage" else f"its mode is {self.mode}"
            raise TopicNotManaged(topic=str(self.remote_name), problem=problem)

    def summary(self) -> dict[str, object]:
        """Return the fields that watchers receive. An ordinary poll changes none of them."""
        return {"cluster": self.cluster, "mode": self.mode, "managed": self.managed, "stale": self.stale}


def restrict_policy(policy: AutoScalePolicy) -> AutoScalePolicy:
    """Limit a policy to what Pulsar's admin API can do: halves and pairs, one at a time."""
    return replace(
        policy,
        max_actions_per_tick=1,
        max_split_children=2,
        min_merge_segments=2,
        max_merge_segments=2,
        load_balanced_split=False,
        isolate_dominant_key=False,
    )


def check_supported(plan: LayoutChange, layout: Layout) -> None:
    """Raise ChangeUnsupported for a split other than in half, or a merge of more than two segments."""
    is_uneven = plan.kind is OperationKind.SPLIT and plan != layout.plan_split(plan.parent_ids[0])
    if is_uneven or len(plan.parent_ids) > 2:
        raise ChangeUnsupported(kind=plan.kind.lower())


def disable_autoscaler(override: Override) -> Override:
    return {**(override or {}), "enabled": False}


def is_disabled(override: Override) -> bool:
    return override is not None and override.get("enabled") is False


def restore_autoscaler(current: Override, saved: Override) -> Override:
    """Undo `disable_autoscaler(saved)`, keeping any edits that an operator has made in Pulsar since."""
    if current == disable_autoscaler(saved):
        return saved
    if current is None or not is_disabled(current):
        return current
    edited = {field: value for field, value in current.items() if field != "enabled"}
    return edited | {field: value for field, value in (saved or {}).items() if field == "enabled"}
