"""A budget counts what a batch decodes to, and a JSON value is at most twice as large as its bytes."""

import base64
from functools import partial

import msgspec
import pytest

from scalable.utils.budget import Budget
from scalable.wire.json_messages import value_to_json
from scalable.wire.records.batch import Codec, Record, encode_batch

encode = partial(encode_batch, published_at_ms=1, codec=Codec.ZSTD)


@pytest.mark.parametrize(
    ("batch", "fitting"),
    [
        pytest.param(encode([Record(None, bytes(5_000_000))]), 4, id="zeros"),
        pytest.param(encode([Record(None, b"")] * 60_000, deliver_at_ms=1), 4, id="tiny records"),
        pytest.param(b"corrupt", 5, id="corrupt"),
    ],
)
def test_budget_counts_decoded_sizes(batch: bytes, fitting: int) -> None:
    budget = Budget(batches=5, cpu_seconds=600, elapsed_seconds=600)
    for _ in range(fitting):
        assert not budget.is_spent
        budget.charge(batch)
    assert budget.is_spent


def test_empty_budget_allows_one_batch() -> None:
    assert not Budget(size_bytes=0, records=0, batches=0, cpu_seconds=0, elapsed_seconds=0).is_spent


def test_control_characters_do_not_multiply_a_value() -> None:
    zeros, lines = bytes(100_000), b"\n" * 100_000
    assert base64.b64decode(value_to_json(zeros)["valueBase64"]) == zeros
    assert value_to_json(zeros, max_bytes=2) == {"value": "\0\0"}
    assert value_to_json(lines) == {"value": lines.decode()}
    assert len(msgspec.json.encode(value_to_json(b"\0abcd" * 20_000))) < 2.01 * 100_000
