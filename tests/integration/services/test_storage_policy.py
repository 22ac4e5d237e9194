"""The server's default storage backend."""

from typing import Any

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.names import SAMPLES_TOPIC, NamespaceName
from scalable.services import storage


def test_system_topics_ignore_the_default_backend(db: None, settings: Any) -> None:
    settings.SCALABLE_STORAGE_BACKEND = "pulsar"
    assert storage.get_policy(scope=NamespaceName("public", "default")).policy == (
        "pulsar",
        "server",
    )
    assert storage.get_policy(scope=SAMPLES_TOPIC).policy == ("postgres", "system")
    with pytest.raises(InvalidParameter):
        storage.set_policy(scope=SAMPLES_TOPIC, backend="pulsar")
