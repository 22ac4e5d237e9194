"""A namespace with topics for multi-topic consumers."""

from collections.abc import Iterator
from itertools import count

import pytest

from scalable.client import Admin
from scalable.domain.names import TopicName

_spaces = count(1)


@pytest.fixture
def space(admin: Admin) -> Iterator[str]:
    name = f"public/many-{next(_spaces)}"
    admin.create_namespace(name)
    yield name
    admin.delete_namespace(name, force=True)


def make(admin: Admin, space: str, name: str, **properties: str) -> TopicName:
    topic = TopicName.parse(f"topic://{space}/{name}")
    admin.create_topic(topic, properties=properties)
    admin.set_policy(topic, {"enabled": False})
    return topic
