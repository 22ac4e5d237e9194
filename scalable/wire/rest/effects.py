"""What a change of the configuration would delete or block."""

from typing import TypedDict

from scalable.domain.effects import EffectKind, Precision


class Effect(TypedDict):
    """One consequence of a change, as it would be if the change were applied now.

    `description` is the rest of a sentence that starts with "This change", without the topic's name. `count`
    is a number of messages, except for the kind `more`, which counts the effects that are not listed. A
    message counts once for each subscription that loses it. Whatever was not counted is `harmful`.
    """

    kind: EffectKind
    topic: str | None
    subscription: str | None
    count: int | None
    sizeBytes: int | None
    precision: Precision
    harmful: bool
    description: str
