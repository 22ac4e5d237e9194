"""Schemas in Pulsar's formats, and values that match them."""

import base64
import io
import json
from typing import Any

import avro.io
import avro.schema
from google.protobuf import api_pb2, descriptor_pb2


def record(name: str, **fields: object) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields.items()]}


def logical(kind: str, name: str) -> dict[str, Any]:
    return {"type": kind, "logicalType": name}


def decimal(precision: int, scale: int) -> dict[str, Any]:
    return logical("bytes", "decimal") | {"precision": precision, "scale": scale}


ORDER = json.dumps(record("Order", item="string", count="int", note=["null", "string"]))
PRICED_ORDER = json.dumps(record("Order", price="double", item="string"))


def encode_avro(definition: str, value: object) -> bytes:
    target = io.BytesIO()
    avro.io.DatumWriter(avro.schema.parse(definition)).write(value, avro.io.BinaryEncoder(target))
    return target.getvalue()


def protobuf_definition() -> str:
    """Describe `google.protobuf.Api`, with each file before its imports, as Pulsar's client may list them."""
    files: dict[str, Any] = {}
    waiting = [api_pb2.DESCRIPTOR]
    for file in waiting:
        files[file.name] = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb)
        waiting += file.dependencies
    data = descriptor_pb2.FileDescriptorSet(file=files.values()).SerializeToString()
    return json.dumps(
        {
            "fileDescriptorSet": base64.b64encode(data).decode(),
            "rootMessageTypeName": "google.protobuf.Api",
            "rootFileDescriptorName": api_pb2.DESCRIPTOR.name,
        }
    )


def bill(*names: str) -> str:
    """All these definitions are compatible, but each reads the bytes of another as other fields."""
    fields = [{"name": name, "type": "int", "default": 0} for name in names]
    return json.dumps({"type": "record", "name": "Bill", "fields": fields})


BILLS = bill("price", "discount"), bill("tip", "price", "discount"), bill("price", "tip")
BILL = {"price": 50, "discount": 5}
ENCODED_BILL = encode_avro(BILLS[0], BILL)
