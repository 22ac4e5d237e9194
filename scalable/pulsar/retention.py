"""Read the retention that is in force for a scalable topic. This needs Pulsar 5.0.2."""

import msgspec

from scalable.domain.configuration.pulsar_policies import Retention
from scalable.domain.names import TopicName
from scalable.pulsar.admin import Parameters, PulsarAdmin
from scalable.pulsar.scalable_topics import parsing, topic_path


def read_retention(admin: PulsarAdmin, topic: TopicName) -> Retention:
    """Return the topic's own value, or else its global one, its namespace's or the broker's.

    Raises PulsarUnavailable or PulsarRefused.
    """
    # Pulsar's `applied` leaves out the global value.
    if global_value := _read(admin, topic, {"isGlobal": True}):
        return _read(admin, topic, {}) or global_value
    return _read(admin, topic, {"applied": True}) or Retention()


def _read(admin: PulsarAdmin, topic: TopicName, params: Parameters) -> Retention | None:
    path = retention_path(topic)
    with parsing(path):
        body = admin.get(path, params=params)
        return None if body is None else msgspec.convert(body, Retention)


def retention_path(topic: TopicName) -> str:
    return f"topic/{topic_path(topic).removeprefix('scalable/')}/retention"
