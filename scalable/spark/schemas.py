"""Decode the `value` column with Spark's own functions."""

import json
from base64 import b64decode
from typing import Any

from pyspark.sql import Column
from pyspark.sql import functions as sf
from pyspark.sql import types as st
from pyspark.sql.avro.functions import from_avro
from pyspark.sql.protobuf.functions import from_protobuf

from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.wire.rest import SchemaInfo

_PRIMITIVES: dict[str, st.DataType] = {
    "boolean": st.BooleanType(),
    "int": st.IntegerType(),
    "long": st.LongType(),
    "float": st.FloatType(),
    "double": st.DoubleType(),
    "bytes": st.BinaryType(),
}


def decode_value(admin: Admin, topic: TopicName | str, *, version: int | None = None) -> Column:
    """Return a column that decodes each row's `value` by its `schema_version`.

    Avro needs Spark's package `spark-avro`, and Protobuf needs `spark-protobuf`. A null value stays null.
    The query fails at a malformed value, and at a version that the topic did not have at this call.

    Args:
        admin: Reads the topic's schemas, during this call only.
        topic: The topic that the rows come from.
        version: The schema that gives the result its fields. By default, the latest.

    Raises:
        SchemaNotFound: The topic has no schema, or not this version.
        ValueError: The schema's type is not AVRO, JSON, PROTOBUF_NATIVE or STRING.
    """
    reader = admin.get_schema(topic, version)
    writers = admin.get_schema_history(topic)["versions"]  # Dead letters and imports can have deleted ones.

    # A row without a version was written before the topic had a schema, so the first version applies.
    live_versions = (writer["version"] for writer in writers if not writer["deleted"])
    first_version = next(live_versions, reader["version"])
    row_version = sf.coalesce("schema_version", sf.lit(first_version))

    decoded = sf.when(sf.isnull("value"), None)
    for writer in writers:
        if writer["type"] == reader["type"]:
            decoded = decoded.when(row_version == writer["version"], _decode(writer, reader))

    problem = (
        "Cannot decode schema version %s of %s. If it is new, restart the query. Otherwise, filter it out."
    )
    return decoded.otherwise(sf.raise_error(sf.format_string(problem, row_version, sf.lit(str(topic)))))


def _decode(writer: SchemaInfo, reader: SchemaInfo) -> Column:
    """Return a column that decodes the values of one schema version.

    Only Avro needs the writer's schema. JSON and Protobuf values identify their fields.
    """
    value = sf.col("value")
    match reader["type"]:
        case "AVRO":
            return from_avro(value, writer["data"], {"avroSchema": reader["data"]})
        case "JSON":
            spark_type = _json_type(json.loads(reader["data"]), {})
            return sf.from_json(value.cast("string"), spark_type.json(), {"mode": "FAILFAST"})
        case "PROTOBUF_NATIVE":
            definition = json.loads(reader["data"])
            return from_protobuf(
                value,
                definition["rootMessageTypeName"],
                binaryDescriptorSet=b64decode(definition["fileDescriptorSet"]),
                options={"emit.default.values": "true"},  # Otherwise a zero would become null.
            )
        case "STRING":
            return value.cast("string")
    raise ValueError(f"Spark cannot decode values of type {reader['type']}. Use the binary value column.")


def _json_type(avro: Any, records: dict[str, st.DataType]) -> st.DataType:
    """Convert the Avro schema of JSON values. Unions, logical types and recursive fields stay text."""
    match avro:
        case str(name):
            known_types = {**records, **_PRIMITIVES}
            return known_types.get(_short_name(name), st.StringType())
        case [only] | ["null", only] | [only, "null"]:
            return _json_type(only, records)
        case {"type": "record", "name": name, "fields": fields}:
            record = st.StructType(
                [st.StructField(field["name"], _json_type(field["type"], records)) for field in fields]
            )
            records[_short_name(name)] = record
            return record
        case {"type": "array", "items": items}:
            return st.ArrayType(_json_type(items, records))
        case {"type": "map", "values": values}:
            return st.MapType(st.StringType(), _json_type(values, records))
        case {"type": kind} if "logicalType" not in avro:
            return _json_type(kind, records)
    return st.StringType()


def _short_name(full_name: str) -> str:
    """Remove the namespace from the name of an Avro type."""
    return full_name.rpartition(".")[2]
