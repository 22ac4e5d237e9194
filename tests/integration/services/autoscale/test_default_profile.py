"""The profile of a new installation."""

import pytest

from scalable.services import policies
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db


def test_new_installation_uses_recommended() -> None:
    assert policies.effective_policy(scope=make_topic().name).policy.profile == "recommended"
