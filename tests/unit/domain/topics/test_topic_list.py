"""Topic list hashes, diffs and filters."""

import pytest

from scalable.domain.topics import diff_topic_lists, hash_topic_list, matches_filters


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([], "00000000"),
        (["topic://tenant/ns/t1"], "195271ae"),
    ],
)
def test_hash_matches_pulsar(names: list[str], expected: str) -> None:
    assert hash_topic_list(names) == expected


def test_the_hash_does_not_depend_on_the_order() -> None:
    assert (
        hash_topic_list(["b", "a", "c"])
        == hash_topic_list(iter(("c", "b", "a")))
        != hash_topic_list(["a", "b"])
    )


def test_names_are_sorted_in_utf16_order() -> None:
    """As in Java, a surrogate pair sorts before the last characters of the Basic Multilingual Plane."""
    beyond, last = "topic://t/n/\U0001f600", "topic://t/n/\uffee"
    assert beyond > last
    assert hash_topic_list([last, beyond]) == hash_in_order(beyond, last) != hash_in_order(last, beyond)


def hash_in_order(*names: str) -> str:
    """Hash names in this exact order by joining them first."""
    return hash_topic_list([",".join(names)])


def test_recreated_topic_is_removed_and_added() -> None:
    diff = diff_topic_lists({"a": 1, "c": 3, "b": 2}, {"d": 4, "a": 1, "b": 7})
    assert (diff.removed, diff.added) == (("b", "c"), ("b", "d")), "names must be sorted"


def test_equal_lists_do_not_differ() -> None:
    assert not diff_topic_lists({"a": 1}, {"a": 1})


def test_all_filters_must_match_exactly() -> None:
    topic = {"team": "red", "tier": "1"}
    assert matches_filters(topic, {})
    assert matches_filters(topic, {"team": "red", "tier": "1"})
    for filters in ({"team": "re"}, {"team": "RED"}, {"team": "red", "tier": "2"}, {"absent": "1"}):
        assert not matches_filters(topic, filters)
