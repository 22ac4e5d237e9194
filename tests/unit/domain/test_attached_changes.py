"""The names of the subscriptions that users may change in Pulsar."""

import pytest

from scalable.domain.attached.subscriptions import validate_subscription
from scalable.domain.errors import InvalidName


@pytest.mark.parametrize("character", "/\\%+?#;& é")
def test_name_with_a_character_outside_the_safe_set_is_refused(character: str) -> None:
    with pytest.raises(InvalidName, match="only names of ASCII"):
        validate_subscription(f"a{character}b")


def test_usual_punctuation_is_allowed() -> None:
    assert validate_subscription("team:billing_eu-1..v2") == "team:billing_eu-1..v2"
