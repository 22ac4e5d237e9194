"""Decoding request bodies."""

import json
import sys
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Barrier

import pytest
from msgspec import Raw, defstruct

from scalable.api.core.json_limits import BULK, MESSAGE, ORDINARY
from scalable.api.core.parsing import read_body, split_messages
from scalable.domain.errors import MalformedBody
from scalable.wire.json_messages import JsonMessage

THREADS = 4


def test_first_requests_of_a_kind_can_arrive_together() -> None:
    """Before version 0.23, msgspec crashed on a type that another thread was still inspecting."""

    def read(shape: type) -> object:
        start.wait()
        return read_body(json.dumps(body).encode(), shape)

    body, start = dict.fromkeys(f"field{number}" for number in range(20)), Barrier(THREADS)
    interval_seconds = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(THREADS) as threads:
            for _ in range(30):
                shape = defstruct(
                    "Body", [(name, defstruct("Part", [("size", int)]) | None) for name in body]
                )
                assert list(threads.map(read, [shape] * THREADS)) == [shape(**body)] * THREADS
    finally:
        sys.setswitchinterval(interval_seconds)


NESTED = b"[%s0]" % (b"[[[[]]]]," * 300_000)
read_any = partial(read_body, shape=object)
read_message = partial(read_body, shape=JsonMessage, limit=MESSAGE)


@pytest.mark.parametrize(
    ("read", "template"),
    [
        (read_any, b'{"value": %s}'),
        (read_any, rb'["\\", "\"", %s]'),
        (partial(read_any, limit=BULK), b"%s"),
        (read_message, b'{"value": %s}'),
        (read_message, rb'{"key": "\ud800", "value": %s}'),
        (partial(split_messages, shape=list[Raw]), b"%s"),
    ],
)
def test_dense_body_builds_no_objects(read: Callable[[bytes], object], template: bytes) -> None:
    data = template % NESTED
    tracemalloc.start()
    try:
        with suppress(MalformedBody):
            read(data)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(data)
    finally:
        tracemalloc.stop()


def test_limit_counts_values_and_ignores_the_text_of_strings() -> None:
    values = ['\\"[{,:\\'] * ORDINARY.values
    assert read_any(json.dumps(values).encode()) == values
    with pytest.raises(MalformedBody, match="20,000 JSON values"):
        read_any(json.dumps([*values, 0]).encode())
    with pytest.raises(MalformedBody, match="JSON keys"):
        read_any(b'{%s"":0}' % (b'"":0,' * BULK.keys), limit=BULK)


def test_only_the_value_of_a_message_is_exempt() -> None:
    (item,) = split_messages(b'[{"value" : %s , "key": "k"}]' % NESTED, list[Raw])
    assert read_message(bytes(item)).read_value() == NESTED
    with pytest.raises(MalformedBody, match="appears twice"):
        read_message(b'{"value": [1], "value": {}}')
    with pytest.raises(MalformedBody, match="JSON values"):
        read_message(b'{"value": [], "properties": {%s"":""}}' % (b'"":"",' * MESSAGE.values))
