"""Errors and serializers cross process boundaries, as in `multiprocessing`, Celery and Spark."""

import inspect
import pickle
import pkgutil
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import pytest
from google.protobuf.api_pb2 import Api

from scalable import client, outbox
from scalable.client import ScalableError, Serializer
from scalable.client.serializers import TypedSerializer

ARGUMENTS = {int: 7, float | None: 1.5}
"""Samples by annotation. Any other parameter gets a string."""


@dataclass
class Order:
    item: str


@dataclass
class Refund:
    cents: int


ORDER = {"type": "record", "name": "Order", "fields": [{"name": "item", "type": "string"}]}
SERIALIZERS: dict[str, list[tuple[Serializer[Any], object]]] = {
    "JSON": [(client.JSON, {"item": "desk"})],
    "TEXT": [(client.TEXT, "München")],
    "json": [(Serializer.json(Order), Order("desk")), (Serializer.json(list[int]), [1])],
    "avro": [
        (Serializer.avro(Order), Order("desk")),
        (Serializer.avro(Order | Refund), Refund(5)),
        (Serializer.avro(ORDER), {"item": "desk"}),
        (Serializer.avro(ORDER, Order), Order("desk")),
    ],
    "protobuf": [(Serializer.protobuf(Api), Api(name="shop"))],
}
"""Serializers and their values, by the name of the constant or the factory."""


def find_error_classes() -> set[type[Exception]]:
    """Include those that are not exported, because a connector can pass them on."""
    modules = [
        import_module(found.name) for found in pkgutil.walk_packages(client.__path__, "scalable.client.")
    ]
    members = [member for module in (*modules, outbox) for member in vars(module).values()]
    members += [getattr(client, name) for name in client.__all__]

    classes = [member for member in members if inspect.isclass(member) and issubclass(member, Exception)]
    packages = ("scalable.client", "scalable.domain.errors", "scalable.outbox")
    return {found for found in classes if found.__module__.startswith(packages) and found.__name__[0] != "_"}


def create_error(error_class: type[Exception]) -> Exception:
    if issubclass(error_class, ScalableError):
        return error_class(**dict.fromkeys(error_class.field_names(), 7))
    if not inspect.isfunction(error_class.__init__):
        return error_class("text")

    parameters = inspect.signature(error_class).parameters.values()
    return error_class(**{each.name: ARGUMENTS.get(each.annotation, "text") for each in parameters})


def test_every_error_survives_pickling() -> None:
    error_classes = find_error_classes()
    assert {client.FrameOverLimit, client.TopicNotFound, outbox.OutboxBlocked} <= error_classes

    for error_class in error_classes:
        error = create_error(error_class)
        error.add_note("The application has added this.")

        copy = pickle.loads(pickle.dumps(error))

        assert (type(copy), str(copy), vars(copy)) == (error_class, str(error), vars(error))


def find_serializer_names() -> list[str]:
    constants = [name for name in client.__all__ if isinstance(getattr(client, name), Serializer)]
    factories = [name for name, member in vars(Serializer).items() if isinstance(member, staticmethod)]
    return constants + factories


@pytest.mark.parametrize("name", find_serializer_names())
def test_every_serializer_survives_pickling(name: str) -> None:
    for serializer, value in SERIALIZERS[name]:
        copy = pickle.loads(pickle.dumps(serializer))

        encoded = copy.encode(value)
        assert encoded == serializer.encode(value)
        assert copy.decode(encoded) == value
        if isinstance(serializer, TypedSerializer):
            assert copy.schema == serializer.schema
