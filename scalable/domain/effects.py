"""What a change of the configuration would delete or block, and the words for that."""

from collections import Counter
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
    "doubtful_user",
    "removes_safeguard",
    "unknown",
    "deletes_acknowledged",
    "more",
    "at_risk",
    "notice",
    "keeps_override",
]
"""The most serious kinds come first."""

Precision = Literal["exact", "about", "at_least", "not_counted"]
"""The most precise comes first."""

MAX_EFFECTS = 500
"""The number of effects that are listed for a whole list of changes, besides the worst of each change."""

MAY_DELETE_WAITING: frozenset[EffectKind] = frozenset(
    {
        "deletes_unacknowledged",
        "deletes_unreplicated",
        "deletes_dead_letters",
        "deletes_delayed",
        "deletes_unread",
        "expires_subscription",
        "unknown",
    }
)
"""The effects after which somebody may never get a message."""

_RANKS = {kind: rank for rank, kind in enumerate(get_args(EffectKind))}
_HARMLESS: frozenset[EffectKind] = frozenset({"at_risk", "notice", "keeps_override"})
_SENTENCES: dict[EffectKind, str] = {
    "deletes_unacknowledged": "deletes {count} message{s} that {subscription} has not acknowledged",
    "deletes_unreplicated": "deletes {count} message{s} that the peer {detail} still lacks",
    "deletes_dead_letters": "deletes {count} unhandled dead letter{s}",
    "deletes_delayed": "deletes {count} delayed message{s} before the delay ends",
    "deletes_unread": "deletes {count} message{s} that no subscription has read",
    "rejects_producers": "rejects producers, because the {detail} quota is already reached",
    "expires_subscription": "deletes the subscription {subscription} with its backlog of {count} {detail}",
    "revokes_permission": "takes a permission from {detail}",
    "doubtful_user": "gives access to {detail}",
    "removes_safeguard": "{detail}",
    "unknown": "may {detail}",
    "deletes_acknowledged": "deletes {count} acknowledged message{s}",
    "more": "has {count} more harmful effect{s}",
    "at_risk": "will delete {count} waiting message{s} later, unless {subscription} catches up in time",
    "notice": "{detail}",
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
        return f"{sentence} ({describe_size(self.size_bytes)})" if self.size_bytes else sentence


def least_precise(*precisions: Precision) -> Precision:
    return max(precisions, key=get_args(Precision).index)


def unknown_effect(
    topic: TopicName | None = None, detail: str = "delete or block messages that were not counted"
) -> Effect:
    """Stand in for what a preview could not examine."""
    return Effect("unknown", topic, precision="not_counted", detail=detail)


class Shortlist:
    """Keeps the most serious effects of a list of changes, and counts the harmful ones that it leaves out.

    Changes are named by their index in the list.
    """

    def __init__(self) -> None:
        self._worst: dict[int, Effect] = {}
        self._others: list[tuple[int, Effect]] = []
        self._omitted_counts: Counter[int] = Counter()
        self._partly_unknown: set[int] = set()

    def add(self, cause: int, effect: Effect) -> None:
        if cause not in self._worst:
            self._worst[cause] = effect
            return

        self._worst[cause], lesser = sorted((self._worst[cause], effect), key=_rank)
        self._others.append((cause, lesser))
        if len(self._others) > 10 * MAX_EFFECTS:
            self._shorten()

    def list_by_change(self, change_count: int) -> list[list[Effect]]:
        self._shorten()

        listed: list[list[Effect]] = [[] for _ in range(change_count)]
        for cause, effect in [*self._worst.items(), *self._others]:
            listed[cause].append(effect)
        for cause in self._partly_unknown:
            listed[cause].append(unknown_effect(detail="have further effects, which were not examined"))
        for cause, count in self._omitted_counts.items():
            listed[cause].append(Effect("more", count=count))
        return listed

    def _shorten(self) -> None:
        self._others.sort(key=lambda entry: _rank(entry[1]))
        for cause, effect in self._others[MAX_EFFECTS:]:
            if effect.kind == "unknown":
                self._partly_unknown.add(cause)
            elif effect.is_harmful:
                self._omitted_counts[cause] += 1
        del self._others[MAX_EFFECTS:]


def _rank(effect: Effect) -> tuple[int, int, str]:
    return _RANKS[effect.kind], -(effect.count or 0), str(effect.topic)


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


def describe_size(size_bytes: int) -> str:
    for unit, factor in (("TB", 10**12), ("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f} {unit}"
    return f"{size_bytes} bytes"
