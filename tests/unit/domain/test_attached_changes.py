"""Which subscriptions users may change in Pulsar, and which moves can pass their messages."""

import msgspec
import pytest

from scalable.domain.attached.subscriptions import may_skip, validate_subscription
from scalable.domain.attached.topics import RemoteSubscription
from scalable.domain.errors import InvalidName
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout


@pytest.mark.parametrize("character", "/\\%+?#;& é")
def test_name_with_a_character_outside_the_safe_set_is_refused(character: str) -> None:
    with pytest.raises(InvalidName, match="only names of ASCII"):
        validate_subscription(f"a{character}b")


def test_usual_punctuation_is_allowed() -> None:
    assert validate_subscription("team:billing_eu-1..v2") == "team:billing_eu-1..v2"


@pytest.mark.parametrize(
    ("partition_ids", "time_ms", "expected"),
    [([0], 500, True), ([0], 0, False), ([], 500, False), ([], 1_500, True)],
)
def test_old_partition_has_messages_from_before_its_creation(partition_ids, time_ms, expected):
    layout = Layout(0, 1, {0: Segment(0, FULL_RANGE, created_at_ms=1_000)})
    subscription = msgspec.convert({"segments": {0: {"msgBacklog": 25}}}, RemoteSubscription)

    assert may_skip(subscription, layout, time_ms, partition_ids=partition_ids) is expected
