"""Resolve the topic names that an application passes."""

import os

from scalable.domain.names import NamespaceName, TopicName


def resolve_topic(topic: TopicName | str) -> TopicName:
    """Like `TopicName.resolve`, but a bare name is in the namespace SCALABLE_NAMESPACE if that is set."""
    if isinstance(topic, str) and topic and "/" not in topic:
        namespace_text = os.environ.get("SCALABLE_NAMESPACE")
        if namespace_text:
            namespace = NamespaceName.parse(namespace_text)
            return TopicName(namespace.tenant, namespace.namespace, topic)
    return TopicName.resolve(topic)
