"""What a namespace has and a document does not manage. A plan leaves it alone, but must not hide it."""

from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import NamedTuple

from scalable.domain.access import Permission
from scalable.domain.configuration.documents.model import (
    Document,
    Entry,
    NamespaceState,
    TopicState,
    Values,
    strip_state,
)
from scalable.domain.configuration.documents.paths import Path, format_path
from scalable.domain.configuration.settings import (
    POLICY,
    PROPERTIES,
    RETENTION,
    ROLES,
    SettingLevel,
    list_settings,
)

MAX_OMITTED_FIELDS = 10_000


class OmittedGrant(NamedTuple):
    """`topic` is "" for a grant on the namespace."""

    topic: str
    role: str
    actions: list[str]


def list_omitted_subscriptions(document: Document, state: NamespaceState) -> list[str]:
    return [
        f"{name}/{subscription}"
        for name, entry, topic in _pair_topics(document, state)
        for subscription in topic.list_ordinary_subscriptions()
        if subscription not in (entry.subscriptions or {})
    ]


def list_omitted_grants(state: NamespaceState, *, compared: Collection[str]) -> list[OmittedGrant] | None:
    """Return the grants outside the `compared` topics, or None if the grants are unknown."""
    if state.grants is None:
        return None

    return [
        OmittedGrant(topic, role, actions)
        for topic in sorted(state.grants)
        if topic not in compared
        for role, actions in state.list_configured_grants(topic).items()
    ]


def list_omitted_fields(document: Document, state: NamespaceState, *, with_roles: bool) -> list[str]:
    """Return the paths of the first values that are set, and whose section or field the document lacks.

    `with_roles` says whether the document's subscription roles apply to this namespace.
    """
    paths = chain(
        _find_in_sections(document.own, state.values, "namespace"),
        _find_in_topics(document, state, with_roles=with_roles),
    )
    return [format_path(path) for path in islice(paths, MAX_OMITTED_FIELDS)]


def _pair_topics(document: Document, state: NamespaceState) -> list[tuple[str, Entry, TopicState]]:
    return [
        (name, entry, state.topics[name]) for name, entry in document.topics.items() if name in state.topics
    ]


def _find_in_topics(document: Document, state: NamespaceState, *, with_roles: bool) -> Iterator[Path]:
    for name, entry, topic in _pair_topics(document, state):
        # A dead-letter topic gets its retention from the server.
        values = {**topic.values, RETENTION: None} if topic.holds_dead_letters else topic.values
        for path in _find_in_sections(entry, values, "topic"):
            yield "topics", name, *path

        for subscription, wanted in (entry.subscriptions or {}).items():
            stored = topic.subscriptions.get(subscription)
            for setting, value in stored.values.items() if stored else ():
                is_listed = setting in wanted.values and (with_roles or setting is not ROLES)
                if value not in (None, setting.default) and not (is_listed or setting.is_inherited):
                    yield "topics", name, "subscriptions", subscription, setting.name


def _find_in_sections(entry: Entry, values: Values, level: SettingLevel) -> Iterator[Path]:
    if entry.settings is None:
        for setting in list_settings(level):
            # An operator's limit is not the team's to manage.
            if values.get(setting) is not None and setting.permission is not Permission.SUPERUSER:
                yield "settings", setting.name

    for setting in (PROPERTIES, POLICY):
        if setting not in entry.objects and strip_state(setting, values.get(setting)):
            yield (setting.name,)
