"""Nesting limits for untrusted JSON."""

import json

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.strict_json import MAX_DEPTH, NestedTooDeep, load_json, load_shallow_json
from scalable.domain.subscriptions.checkpoint import checkpoint_from_text

TOO_DEEP = 100_000


@pytest.mark.parametrize("opening", ["[", '{"a":', '[{"a":'])
def test_excessive_nesting_is_rejected(opening: str) -> None:
    for load in (load_json, load_shallow_json):
        with pytest.raises(NestedTooDeep):
            load(opening * TOO_DEEP)
    with pytest.raises(InvalidParameter):
        checkpoint_from_text(opening * TOO_DEEP)


def test_shallow_json_is_limited_to_max_depth() -> None:
    texts = ["[" * depth + "]" * depth for depth in (MAX_DEPTH, MAX_DEPTH + 1)]
    assert [load_json(text) for text in texts] == [json.loads(text) for text in texts]
    assert load_shallow_json(texts[0]) == json.loads(texts[0])
    with pytest.raises(NestedTooDeep):
        load_shallow_json(texts[1])
