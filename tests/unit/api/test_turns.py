"""Two consumers take turns with a key."""

from scalable.api.binary.consumers.delivery import DeliveredEntry
from scalable.api.binary.consumers.turns import KeyTurns
from scalable.domain.subscriptions.key_ranges import KeyRange


def make_entry(offset: int, hash32: int = 7) -> DeliveredEntry:
    key = KeyRange(0, (0, 65_535))
    return DeliveredEntry(
        id=(0, offset), key=key, fence=1, offsets=[offset], messages=1, data=b"", pending=1, hash32=hash32
    )


def test_busy_or_failing_key_lets_a_due_message_in_and_keeps_its_order() -> None:
    turns, first, second = KeyTurns(), list[DeliveredEntry](), list[DeliveredEntry]()
    due, failing, newer = map(make_entry, range(3))
    assert turns.admit(failing, first.extend)
    assert not turns.admit(due, second.extend)
    assert not turns.admit(newer, first.extend)
    assert turns.admit(make_entry(3, hash32=8), second.extend)

    failing.redeliveries += 1
    assert not turns.admit(failing, first.extend)
    assert (first, second) == ([], [due])
    assert turns.admit(due, second.extend)
    turns.remove(due, second.extend)
    assert first == [failing, newer]


def test_holder_that_needs_more_messages_gets_them_in_order() -> None:
    turns, first, second = KeyTurns(), list[DeliveredEntry](), list[DeliveredEntry]()
    due, held, older, newer = map(make_entry, range(4))
    assert turns.admit(held, first.extend)
    assert not turns.admit(due, second.extend, extends=True)
    assert not turns.admit(older, first.extend)
    assert not turns.admit(newer, first.extend, extends=True)

    turns.recall(first.extend)
    assert first == [older, newer]
    assert all(turns.admit(each, first.extend, extends=True) for each in first)
    for each in (held, older, newer):
        assert not second
        turns.remove(each, first.extend)
    assert second == [due]
