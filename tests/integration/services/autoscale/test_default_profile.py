"""The profile of new and of upgraded installations."""

from importlib import import_module
from typing import Any

import pytest
from django.apps import apps

from scalable.domain.names import NamespaceName
from scalable.services import policies
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db
keep_profile = import_module("scalable.migrations.0049_default_profile").keep_profile


def test_new_installation_uses_recommended() -> None:
    keep_profile(apps, None)
    assert policies.effective_policy(scope=make_topic().name).policy.profile == "recommended"


@pytest.mark.parametrize(
    ("server", "namespace", "kept"),
    [
        ({}, {}, "pip-483"),
        ({}, {"profile": "recommended"}, "recommended"),
        ({"profile": "pulsar-5.0"}, {}, "pulsar-5.0"),
    ],
)
def test_upgrade_keeps_the_policy_of_existing_topics(
    settings: Any, server: dict[str, Any], namespace: dict[str, Any], kept: str
) -> None:
    settings.SCALABLE_POLICY_DEFAULTS, topic = server, make_topic()
    policies.set_auto_scale_policy(
        scope=NamespaceName("public", "default"), override=namespace | {"maxSegments": 9}
    )
    keep_profile(apps, None)
    policy = policies.effective_policy(scope=topic.name).policy
    assert (policy.profile, policy.max_segments) == (kept, 9)
