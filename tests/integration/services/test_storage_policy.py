"""The server's default storage backend."""

from typing import Any

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.names import SAMPLES_TOPIC
from scalable.services import storage_policy


def test_system_topics_ignore_the_default_backend(db: None, settings: Any) -> None:
    settings.SCALABLE_STORAGE_BACKEND = "pulsar"
    assert storage_policy.get_namespace_policy(tenant="public", namespace="default").policy == (
        "pulsar",
        "server",
    )
    assert storage_policy.get_policy(name=SAMPLES_TOPIC).policy == ("postgres", "system")
    with pytest.raises(InvalidParameter):
        storage_policy.set_policy(name=SAMPLES_TOPIC, backend="pulsar")
