"""Admin operations for schemas."""

from collections.abc import Mapping
from typing import cast

from scalable.client.admin.http import ROOT, RestClient, page_items, scope_path, topic_path
from scalable.domain.names import SettingScope, TopicName
from scalable.wire import rest


class SchemaAdmin(RestClient):
    """Schema methods of `Admin`."""

    def get_schema(self, topic: TopicName | str, version: int | None = None) -> rest.SchemaInfo:
        """Return a topic's latest schema, or the given version even if it is deleted.

        Raises:
            SchemaNotFound: The topic has no schema, or not this version.
        """
        parts = () if version is None else (str(version),)
        return cast("rest.SchemaInfo", self._object("GET", _path(topic, "schema", *parts)))

    def list_schemas(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.SchemaInfo]:
        """Return a page of the versions of a topic's schema, oldest first."""
        page = self._json("GET", _path(topic, "schemas"), params={"limit": limit, "offset": offset})
        return page_items(page, "getSchemaResponses")

    def register_schema(
        self,
        topic: TopicName | str,
        schema_type: str,
        definition: str = "",
        *,
        properties: Mapping[str, str] | None = None,
        deleted: bool = False,
    ) -> int:
        """Add a version to a topic's schema, unless it has an equal one. Return the version.

        Args:
            topic: The topic name.
            schema_type: One of Pulsar's types, such as `AVRO`, `JSON`, `PROTOBUF_NATIVE` or `STRING`.
            definition: The definition in Pulsar's format. `AVRO` and `JSON` take an Avro schema in JSON.
            properties: Stored with the schema.
            deleted: Add it only for copied messages to refer to. It is not compared, and is not the latest.

        Raises:
            SchemaInvalid: The type is unknown, or the definition is malformed or larger than 256 KiB.
            SchemaIncompatible: The topic's compatibility strategy does not allow the schema.
            SchemaLimitExceeded: The topic or the tenant has too many schemas.
        """
        body = {"type": schema_type, "schema": definition, "properties": dict(properties or {})}
        params = {"deleted": True} if deleted else {}
        registered = cast(
            "rest.RegisteredSchema", self._object("POST", _path(topic, "schema"), json=body, params=params)
        )
        return registered["version"]["version"]

    def check_schema(
        self,
        topic: TopicName | str,
        schema_type: str,
        definition: str = "",
        *,
        properties: Mapping[str, str] | None = None,
    ) -> bool:
        """Return whether the topic's strategy allows a schema. The arguments are those of `register_schema`.

        Raises:
            SchemaInvalid: The type is unknown, or the definition is malformed.
        """
        body = {"type": schema_type, "schema": definition, "properties": dict(properties or {})}
        result = cast(
            "rest.SchemaCompatibility", self._object("POST", _path(topic, "compatibility"), json=body)
        )
        return result["compatibility"]

    def get_schema_history(self, topic: TopicName | str) -> rest.SchemaHistory:
        """Return all versions of a topic's schema, including the deleted ones."""
        return cast("rest.SchemaHistory", self._object("GET", _path(topic, "history")))

    def import_schema_history(self, topic: TopicName | str, history: rest.SchemaHistory) -> None:
        """Give a topic the result of `get_schema_history`, even if its versions are incompatible.

        An invalid definition becomes a placeholder with the same number.

        Raises:
            SchemaHistoryExists: The topic has, or has had, a schema.
            SchemaInvalid: A type is unknown, or the versions do not count from 0.
            SchemaLimitExceeded: The topic or the tenant would have too many schemas.
        """
        self._call("POST", _path(topic, "history"), json=history)

    def delete_schemas(self, topic: TopicName | str) -> None:
        """Delete all versions, so that the next schema may have any type. Stored messages stay readable.

        Raises:
            SchemaNotFound: The topic has no schema.
        """
        self._json("DELETE", _path(topic, "schema"))

    def prune_schemas(self, topic: TopicName | str, *, force: bool = False) -> list[int]:
        """Free the room of the deleted versions that no stored message has, and return their numbers.

        The server reads the whole topic, which can take many requests.

        Args:
            topic: The topic name.
            force: Prune although producers are connected or dead letters wait. Their messages with a pruned
                version then fail.

        Raises:
            SchemasInUse: The topic has connected producers.
            SchemasNeeded: One of its default dead-letter topics has unhandled dead letters.
        """
        path = _path(topic, "prune")
        previous_step: object = {}
        while True:
            # The server continues from its own last response.
            step = cast(
                "rest.SchemaPruning", self._object("POST", path, json=previous_step, params={"force": force})
            )
            if step["done"]:
                return step["versions"]
            previous_step = step

    def get_schema_strategy(self, scope: SettingScope | str) -> str:
        """Return the schema compatibility strategy in effect for a topic or namespace."""
        path = scope_path(scope, "schemaCompatibilityStrategy")
        return str(self._json("GET", path, params={"applied": True}))

    def set_schema_strategy(self, scope: SettingScope | str, strategy: str) -> None:
        """Set which new schemas a topic or namespace accepts, such as `BACKWARD`. `UNDEFINED` inherits."""
        self._call("PUT", scope_path(scope, "schemaCompatibilityStrategy"), json=strategy)


def _path(topic: TopicName | str, *parts: str) -> str:
    return "/admin/v2/schemas" + topic_path(topic, *parts).removeprefix(ROOT)
