"""What a change of the configuration would delete or block, and the words for that."""

from dataclasses import dataclass
from typing import Literal, get_args

from scalable.domain.names import TopicName

EffectKind = Literal[
    "deletes_unacknowledged",
    "deletes_unreplicated",
    "deletes_dead_letters",
    "deletes_delayed",
    "deletes_unread",
    "rejects_producers",
    "expires_subscription",
    "revokes_permission",
    "unknown",
    "deletes_acknowledged",
    "more",
    "at_risk",
    "keeps_override",
]
"""The most serious kinds come first."""

Precision = Literal["exact", "about", "at_least", "not_counted"]
"""The most precise comes first."""

MAX_EFFECTS = 500
"""The number of effects that are listed for one change."""

_HARMLESS: frozenset[EffectKind] = frozenset({"at_risk", "keeps_override"})
_SENTENCES: dict[EffectKind, str] = {
    "deletes_unacknowledged": "deletes {count} message{s} that {subscription} has not acknowledged",
    "deletes_unreplicated": "deletes {count} message{s} that the peer {detail} still lacks",
    "deletes_dead_letters": "deletes {count} unhandled dead letter{s}",
    "deletes_delayed": "deletes {count} delayed message{s} before the delay ends",
    "deletes_unread": "deletes {count} message{s} that no subscription has read",
    "rejects_producers": "rejects producers, because the {detail} quota is already reached",
    "expires_subscription": "deletes the subscription {subscription} with its backlog of {count} {detail}",
    "revokes_permission": "takes a permission from {detail}",
    "unknown": "may delete or block messages that were not counted",
    "deletes_acknowledged": "deletes {count} acknowledged message{s}",
    "more": "has {count} more harmful effect{s}",
    "at_risk": "will delete {count} waiting message{s} later, unless {subscription} catches up in time",
    "keeps_override": "does not apply, because the topic keeps its own value ({detail})",
}


@dataclass(frozen=True, slots=True)
class Effect:
    """One consequence of a change. `detail` completes the sentence, for example with the name of a peer."""

    kind: EffectKind
    topic: TopicName | None = None
    subscription: str | None = None
    count: int | None = None
    size_bytes: int | None = None
    precision: Precision = "exact"
    detail: str = ""

    @property
    def is_harmful(self) -> bool:
        return self.kind not in _HARMLESS

    @property
    def description(self) -> str:
        """The rest of a sentence that starts with "This change"."""
        sentence = _SENTENCES[self.kind].format(
            count=describe_count(self.count or 0, self.precision),
            s="" if self.count == 1 else "s",
            subscription=self.subscription,
            detail=self.detail,
        )
        return f"{sentence} ({_describe_size(self.size_bytes)})" if self.size_bytes else sentence


def least_precise(*precisions: Precision) -> Precision:
    return max(precisions, key=get_args(Precision).index)


def rank_effects(effects: list[Effect]) -> list[Effect]:
    """Return the most serious effects of a change, and say how many harmful ones are left out."""
    kinds = get_args(EffectKind)
    ranked = sorted(
        effects, key=lambda effect: (kinds.index(effect.kind), -(effect.count or 0), str(effect.topic))
    )

    listed = ranked[:MAX_EFFECTS]
    if omitted_count := sum(effect.is_harmful for effect in ranked[MAX_EFFECTS:]):
        listed.append(Effect("more", count=omitted_count))
    return listed


def describe_count(count: int, precision: Precision) -> str:
    match precision:
        case "exact":
            return f"{count:,}"
        case "about":
            return f"about {count / 1e6:,.1f} million" if count >= 1_000_000 else f"about {count:,}"
        case "at_least":
            return f"at least {count:,}"
        case "not_counted":
            return "an unknown number of"


def _describe_size(size_bytes: int) -> str:
    for unit, factor in (("TB", 10**12), ("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f} {unit}"
    return f"{size_bytes} bytes"
