"""Declared settings, and lists of changes to them."""

from typing import Any, Literal, NotRequired, TypedDict

from scalable.wire.rest.common import Error, Page
from scalable.wire.rest.effects import Effect


class SettingDeclaration(TypedDict):
    """A setting. Durations are in seconds and sizes in bytes.

    `unlimited` is the word for -1, if that is allowed. `field` is its name in the setting's own endpoint.
    On a subscription, the `permission` is always `consume`, with one of the subscription's roles.
    """

    name: str
    label: str
    help: str
    group: str
    levels: list[Literal["namespace", "topic", "subscription"]]
    permission: str
    type: str
    choices: dict[str, str] | None
    unlimited: str | None
    example: str | None
    field: str


class SettingDeclarations(TypedDict):
    """The settings of namespaces, topics and subscriptions."""

    settings: list[SettingDeclaration]


class SettingValue(SettingDeclaration):
    """`own` is null if the setting is inherited. `value` is in effect, and `text` has it in words."""

    own: Any
    value: Any
    text: str
    source: Literal["subscription", "topic", "namespace", "default"]


class _PulsarError(TypedDict, total=False):
    pulsarError: str


class SettingValues(_PulsarError):
    """The settings of a namespace, topic or subscription. `incarnation` is the topic's.

    `pulsarError` says why the policies of an attached namespace or topic are missing.
    """

    incarnation: int | None
    settings: list[SettingValue]


class SettingChange(TypedDict):
    """Sets a value of `target`, which is `tenant/namespace` or a topic. A `new` value of null removes it.

    `setting` is a declared setting, `autoScalePolicy`, `properties`, the `grant` of a `role`, or `topic` or
    `subscription` to create one. A quantity can also be text, such as "14 days". The change conflicts if
    `old` or the topic's `incarnation` is given and is no longer true. It fails if the topic's `epoch`
    is given and has changed.
    """

    target: str
    setting: str
    new: Any
    old: NotRequired[Any]
    subscription: NotRequired[str | None]
    role: NotRequired[str | None]
    incarnation: NotRequired[int | None]
    epoch: NotRequired[int | None]


class ChangeOutcome(TypedDict):
    """What a change does. Apply `change` to get a conflict if someone else has changed the value since.

    In a preview, `changedBy` names who has caused a conflict, if that is known.
    """

    change: SettingChange
    label: str
    oldText: str
    newText: str
    status: Literal["pending", "unchanged", "conflict", "applied", "failed"]
    changedBy: str | None
    harmful: bool
    effects: list[Effect]


class ChangeReport(TypedDict):
    """The outcomes of a list, in its order. It is `complete` if no change remains to be made.

    Applying stops at an `error`, or after 15 seconds. Send the same list again to make the other changes.
    """

    changes: list[ChangeOutcome]
    harmful: bool
    complete: bool
    error: Error | None


class TopicChange(TypedDict):
    """A past change. `resource` is the topic or its namespace, and `action` is the name in the audit log.

    Apply `restore` to bring back the values that it replaced. That list is empty if it changed no setting.
    """

    eventId: int
    atMs: int
    actor: str
    actorName: str | None
    action: str
    resource: str
    subscription: str | None
    text: str
    restore: list[SettingChange]


class TopicChangePage(Page):
    """A topic's changes, newest first."""

    changes: list[TopicChange]
