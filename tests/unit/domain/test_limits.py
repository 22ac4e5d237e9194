"""The rate meter and the settings of default limits."""

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.limits import NAMESPACE_DEFAULTS, Meter, parse_setting


def test_meter_makes_those_who_follow_wait_for_an_excess() -> None:
    meter = Meter(100)
    meter.add(100, now=5)
    assert meter.wait_seconds(5) == 0
    meter.add(300, now=5)
    assert (meter.wait_seconds(5), meter.wait_seconds(7), meter.wait_seconds(8)) == (3, 1, 0)


def test_idle_meter_saves_up_only_one_period() -> None:
    meter = Meter(100, period_seconds=10)
    meter.add(200, now=1_000)
    assert meter.wait_seconds(1_000) == 10


def test_setting_can_lift_all_limits_but_some() -> None:
    parsed = parse_setting(["unlimited", "topics=5"], NAMESPACE_DEFAULTS)
    assert parsed == dict.fromkeys(NAMESPACE_DEFAULTS, -1) | {"topics": 5}


@pytest.mark.parametrize("entry", ["topics", "topics=0", "topics=1.5", "topic=1", "namespaces=1", "topics=²"])
def test_invalid_setting_is_rejected(entry: str) -> None:
    with pytest.raises(InvalidParameter):
        parse_setting([entry], NAMESPACE_DEFAULTS)
