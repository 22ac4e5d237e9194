"""Readable values, and the safe order of a list of changes."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.domain.configuration.changes import Address, Change, Configuration, order_safely
from scalable.domain.configuration.settings import (
    MESSAGE_TTL,
    NEW_SUBSCRIPTION,
    QUOTA_ACTION,
    RETENTION,
    SESSION_GRACE,
    SETTINGS,
    STORAGE_QUOTA,
    Setting,
)
from scalable.domain.configuration.values import Quantity
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import NamespaceName, SettingScope, TopicName

QUANTITIES = {setting: setting.type for setting in SETTINGS.values() if isinstance(setting.type, Quantity)}


@given(st.data())
def test_readable_quantities_convert_back_exactly(data: st.DataObject) -> None:
    for setting, quantity in QUANTITIES.items():
        bounds = quantity.minimum, quantity.maximum
        value = data.draw(st.integers(*bounds) if quantity.is_whole else st.floats(*bounds))
        assert setting.parse(setting.format(value)) == value


@pytest.mark.parametrize(
    ("setting", "typed", "value", "words"),
    [
        (RETENTION, "2w", 1_209_600, "14 days"),
        (RETENTION, "60 min", 3_600, "1 hour"),
        (RETENTION, "Forever", -1, "forever"),
        (SESSION_GRACE, "0.1s", 0.1, "0.1 seconds"),
        (STORAGE_QUOTA, "1.1 gb", 1_100_000_000, "1100 MB"),
        (SETTINGS["lagThreshold"], False, -1, "off"),
    ],
)
def test_values_are_read_and_described(setting: Setting, typed: object, value: float, words: str) -> None:
    assert (setting.parse(typed), setting.describe(value)) == (value, words)


@pytest.mark.parametrize(
    "typed", ["6m", "6 M", "6 ms", "6", 6, True, "0 s", "0.5 s", "-2 s", "99999 weeks", []]
)
def test_ambiguous_or_impossible_duration_is_refused(typed: object) -> None:
    with pytest.raises(InvalidParameter):
        MESSAGE_TTL.parse(typed)


TOPIC = TopicName("acme", "shop", "orders")
IDS: dict[SettingScope, int] = {NamespaceName("acme", "shop"): 1, TOPIC: 1}
DEFAULTS: dict[Setting, Any] = {RETENTION: 2, STORAGE_QUOTA: -1, QUOTA_ACTION: "reject"}
VALUES: dict[Setting, list[Any]] = {
    RETENTION: [0, 2, 3, -1],
    STORAGE_QUOTA: [1, 2, -1],
    QUOTA_ACTION: ["drop_oldest", "reject"],
}
"""Under a quota, each value keeps at least as much as the one before it."""
STATES = st.fixed_dictionaries(
    {
        Address(scope, setting): st.none() | st.sampled_from(values)
        for setting, values in VALUES.items()
        for scope in IDS
    }
)


def keeps_as_much(state: Configuration, other: Configuration) -> bool:
    def strength(configuration: Configuration, setting: Setting) -> int:
        value = configuration.resolve(Address(TOPIC, setting)).value
        # A quota deletes acknowledged messages early, unless they are kept forever.
        return int(value == -1) if setting is RETENTION else VALUES[setting].index(value)

    return all(strength(state, setting) >= strength(other, setting) for setting in VALUES)


@settings(max_examples=500)
@given(STATES, STATES)
def test_each_step_keeps_what_the_old_or_the_final_state_keeps(
    old: dict[Address, Any], new: dict[Address, Any]
) -> None:
    changes = [Change(address.scope, address.setting, value) for address, value in new.items()]
    before = Configuration(old, IDS, DEFAULTS)
    after = before.after(changes)
    retention = Address(TOPIC, RETENTION)
    retentions = {before.resolve(retention).value, after.resolve(retention).value, -1}

    for listed in (changes, changes[::-1]):
        state = before
        for change in order_safely(listed, before, after):
            state = state.after([change])
            assert keeps_as_much(state, before) or keeps_as_much(state, after)
            assert state.resolve(retention).value in retentions


def test_first_subscription_is_created_before_retention_leaves_zero() -> None:
    longer = Change(TOPIC, RETENTION, 3)
    subscribing = Change(TOPIC, NEW_SUBSCRIPTION, {}, subscription="s").validated()
    before = Configuration({Address(TOPIC, RETENTION): 0}, IDS, DEFAULTS)

    changes = [longer, subscribing]
    assert order_safely(changes, before, before.after(changes)) == [subscribing, longer]
