"""The CLI's YAML keeps every text as it is, and refuses what is ambiguous or dangerous."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.cli import yaml_files

LOOKALIKES = ["no", "off", "010", "089", "1e3", "0o7", "1:30", "2027-01-01", "null", "", "<<", "=", "a\x85b"]
TEXTS = st.text() | st.sampled_from(LOOKALIKES)


def make_bomb(level: str) -> str:
    levels = (f"a{n + 1}: &a{n + 1} " + level.replace("*", ", ".join([f"*a{n}"] * 40)) for n in range(8))
    return "\n".join([f"a0: &a0 {{key: {'x' * 1_000}}}", *levels])


@given(st.dictionaries(TEXTS, TEXTS | st.integers() | st.floats(allow_nan=False, allow_infinity=False)))
def test_values_survive_both_formats(value: dict[str, object]) -> None:
    assert yaml_files.load(yaml_files.dump(value)) == value
    assert yaml_files.load(json.dumps(value, indent="\t")) == value


def test_plain_values_and_merges_are_read_as_in_the_console() -> None:
    text = "a: &shared {no: 010, day: 2027-01-01}\nb: {<<: *shared, no: off}"
    assert yaml_files.load(text) == {
        "a": {"no": 10, "day": "2027-01-01"},
        "b": {"no": "off", "day": "2027-01-01"},
    }


MISTAKES = {
    "duplicate": ("topics:\n  a.v1: {}\n  a.v1: {}", '.topics."a.v1" in line 3: the key appears twice'),
    "duplicate in JSON": ('{"a": 1, "a": 2}', "appears twice"),
    "number as key": ("topics:\n  1.10: {}", "put it in quotes"),
    "code": ("a: !!python/object/apply:os.getpid []", "is not allowed"),
    "wrong tag": ("a: !!int [1]", "expected a scalar"),
    "infinity": ("a: 1e999", "Out of range"),
    "two documents": ("a: 1\n---\na: 2", "single document"),
    "empty": ("", "empty"),
    "cycle": ("a: &a [*a]", "nested too deeply"),
    "deep": ("- " * 5_000, "nested too deeply"),
    "alias bomb": (make_bomb("[*]"), "aliases are expanded"),
    "merge bomb": (make_bomb("{<<: [*]}"), "aliases are expanded"),
}


@pytest.mark.parametrize(("text", "message"), MISTAKES.values(), ids=MISTAKES)
def test_mistake_is_explained(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        yaml_files.load(text)
