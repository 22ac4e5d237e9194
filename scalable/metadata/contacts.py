"""Read whom to call about topics."""

from collections.abc import Collection, Mapping

from django.db.models import QuerySet

from scalable.domain.contacts import Contact
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import is_dead_letter_topic, possible_sources
from scalable.metadata.dead_letters import find_sources
from scalable.models import Topic


def read_contacts(incarnations: Collection[int]) -> dict[int, Contact]:
    """Return the contact of each topic that exists, with at most three statements."""
    topics = _read_properties(Topic.objects.filter(pk__in=incarnations))
    inherited = _read_source_properties([name for name in topics if is_dead_letter_topic(name)])
    return {
        incarnation: Contact.resolve(properties, inherited.get(name, {}))
        for name, (incarnation, properties) in topics.items()
    }


def _read_source_properties(names: Collection[TopicName]) -> dict[TopicName, Mapping[str, str]]:
    """Return the properties of each default dead-letter topic's source, if that is known."""
    if not names:
        return {}

    subscribed = find_sources(names)
    rows = Topic.objects.filter(
        namespace__tenant__in={name.tenant for name in names},
        name__in={source.name for name in names for source in possible_sources(name)},
    )
    existing = _read_properties(rows)

    properties = {}
    for name in names:
        sources = [source for source in possible_sources(name) if source in existing]
        # Without its subscription, `orders-eu-billing-DLQ` may belong to `orders` or to `orders-eu`.
        if name.path in subscribed:
            sources = [source for source in sources if source.path == subscribed[name.path][0]]
        if len(sources) == 1:
            _, properties[name] = existing[sources[0]]
    return properties


def _read_properties(topics: QuerySet[Topic]) -> dict[TopicName, tuple[int, Mapping[str, str]]]:
    rows = topics.values_list("namespace__tenant", "namespace__name", "name", "pk", "properties")
    return {
        TopicName(tenant, namespace, name): (incarnation, properties)
        for tenant, namespace, name, incarnation, properties in rows
    }
