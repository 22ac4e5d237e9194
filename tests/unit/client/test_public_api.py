"""The blocking and asyncio clients offer the same API."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable

import pytest

from scalable import client
from scalable.domain.errors import InvalidParameter

CLIENTS = [name for name in client.__all__ if f"Async{name}" in client.__all__]
ASYNC_ONLY = {"start", "segment_count"}
ASYNC_INSTANCE_ATTRIBUTES = {"name", "skipped"}


def public_members(cls: type) -> dict[str, Callable[..., object]]:
    members = inspect.getmembers(cls, lambda member: callable(member) or isinstance(member, property))
    return {
        name: getattr(member, "fget", member)
        for name, member in members
        if name == "__init__" or not name.startswith("_")
    }


def signature(function: Callable[..., object]) -> str:
    """Format a signature, ignoring the asyncio variants of types."""
    as_written = inspect.signature(function, annotation_format=Format.STRING)
    return re.sub(r"asyncio\.|Async", "", str(as_written))


@pytest.mark.parametrize("name", CLIENTS)
def test_blocking_and_async_signatures_agree(name: str) -> None:
    blocking_class, async_class = getattr(client, name), getattr(client, f"Async{name}")
    blocking, asynchronous = public_members(blocking_class), public_members(async_class)
    if name == "Transaction":  # Only a transaction client calls the constructors.
        del blocking["__init__"], asynchronous["__init__"]
    assert blocking.keys() - ASYNC_INSTANCE_ATTRIBUTES == asynchronous.keys() - ASYNC_ONLY
    assert ("skipped" in blocking) == (name == "CheckpointConsumer")
    for member in blocking.keys() & asynchronous.keys():
        assert signature(blocking[member]) == signature(asynchronous[member]), member
        assert callable(getattr(blocking_class, member)) == callable(getattr(async_class, member)), member
        assert "**" not in signature(blocking[member]).replace("**options: 'Unpack[", ""), member


def test_async_admin_methods_are_documented_coroutines() -> None:
    for name in public_members(client.Admin).keys() - {"__init__", "close", "if_unchanged"}:
        method = getattr(client.AsyncAdmin, name)
        assert inspect.iscoroutinefunction(method)
        assert method.__doc__ == getattr(client.Admin, name).__doc__


@pytest.mark.parametrize(
    "name",
    [name for name in client.__all__ if re.fullmatch(r"\w*(Stream|Queue|Checkpoint)Consumer", name)],
)
def test_consumer_rejects_an_option_of_another_type(name: str) -> None:
    source = "public/default" if "MultiTopic" in name else "orders"
    subscription = "group" if "Checkpoint" in name else "subscription"
    unknown = "group" if "Queue" in name else "replicated" if "Checkpoint" in name else "max_deliveries"
    with pytest.raises(TypeError, match=f"no option '{unknown}'.*prefetch_messages"):
        getattr(client, name)("http://127.0.0.1:1", source, token="t", **{subscription: "s", unknown: 1})


def test_multi_topic_consumer_rejects_a_checkpoint() -> None:
    with pytest.raises(InvalidParameter, match="one topic"):
        client.AsyncMultiTopicStreamConsumer(
            "http://node", "public/default", "s", "t", initial_position=client.Checkpoint(1, {0: 0})
        )


def test_star_import_of_the_response_types_loads_them() -> None:
    names: dict[str, object] = {}
    exec("from scalable.wire.rest import *", names)
    assert {"AuditEvent", "StatsHistory"} <= names.keys()
