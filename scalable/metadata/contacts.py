"""Read whom to call about topics."""

from collections.abc import Collection, Mapping

from django.db.models import QuerySet

from scalable.domain.contacts import Contact
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import is_dead_letter_topic, possible_sources
from scalable.metadata.dead_letters import IS_DEAD_LETTER_TOPIC, SEVERAL_SOURCES, find_sources
from scalable.models import Topic

_NAME_COLUMNS = ("namespace__tenant", "namespace__name", "name")


def read_contacts(incarnations: Collection[int]) -> dict[int, Contact]:
    """Return the contact of each topic that exists, with at most five statements."""
    topics = _read_properties(Topic.objects.filter(pk__in=incarnations))
    inherited = _read_source_properties([name for name in topics if is_dead_letter_topic(name)])
    inherited = _read_recorded_source_properties(incarnations) | inherited
    return {
        incarnation: Contact.resolve(properties, inherited.get(name, {}))
        for name, (incarnation, properties) in topics.items()
    }


def _read_source_properties(names: Collection[TopicName]) -> dict[TopicName, Mapping[str, str]]:
    """Return the properties of each default dead-letter topic's source, if that is known."""
    if not names:
        return {}

    subscribed = find_sources(names)
    candidates = [source for name in names for source in possible_sources(name)]
    existing = _read_properties(_select_candidates(candidates))

    properties = {}
    for name in names:
        sources = [source for source in possible_sources(name) if source in existing]
        # Without its subscription, `orders-eu-billing-DLQ` may belong to `orders` or to `orders-eu`.
        if name.path in subscribed:
            sources = [source for source in sources if source.path == subscribed[name.path][0]]
        if len(sources) == 1:
            _, properties[name] = existing[sources[0]]
    return properties


def _read_recorded_source_properties(incarnations: Collection[int]) -> dict[TopicName, Mapping[str, str]]:
    """Return the properties of the one topic that has filled each dead-letter topic, whatever its name."""
    rows = Topic.objects.filter(IS_DEAD_LETTER_TOPIC, pk__in=incarnations, failure_source__gt=SEVERAL_SOURCES)
    sources = {
        TopicName(tenant, namespace, name): TopicName.resolve(path or "")
        for tenant, namespace, name, path in rows.values_list(*_NAME_COLUMNS, "failure_source")
    }
    existing = _read_properties(_select_candidates(sources.values()))
    return {name: existing[source][1] for name, source in sources.items() if source in existing}


def _select_candidates(names: Collection[TopicName]) -> QuerySet[Topic]:
    """Return these topics, and perhaps some of their namesakes in other namespaces."""
    return Topic.objects.filter(
        namespace__tenant__in={name.tenant for name in names}, name__in={name.name for name in names}
    )


def _read_properties(topics: QuerySet[Topic]) -> dict[TopicName, tuple[int, Mapping[str, str]]]:
    rows = topics.values_list(*_NAME_COLUMNS, "pk", "properties")
    return {
        TopicName(tenant, namespace, name): (incarnation, properties)
        for tenant, namespace, name, incarnation, properties in rows
    }
