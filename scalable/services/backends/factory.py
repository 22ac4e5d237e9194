"""Choose a topic's backend."""

from scalable.domain.names import TopicName, is_attached
from scalable.services.backends.base import TopicBackend
from scalable.services.backends.local import LocalBackend
from scalable.services.backends.pulsar import PulsarBackend


def backend_for(name: TopicName) -> TopicBackend:
    """Return a backend for one request. The topic need not exist."""
    return PulsarBackend(name) if is_attached(name.tenant) else LocalBackend(name)
