"""Give a topic the schemas of an uploaded export, as `scalable-topics messages import` does.

Each topic numbers its own versions, so a message can get another number. While the file is checked, the
schemas are only planned. A refused file therefore leaves none behind.
"""

from contextlib import suppress

from scalable.domain.errors import SchemaHistoryExists, SchemaIncompatible, SchemaInvalid, SchemaNotFound
from scalable.domain.names import TopicName
from scalable.domain.schemas import MAX_VERSIONS, Schema, SchemaVersion
from scalable.services.schemas import registry
from scalable.wire.files.messages import SchemaSource
from scalable.wire.schemas.values import parse_schema, read_schema


class SchemaPlan:
    """The schemas that a file's messages use. A schema's id is its position among them.

    `latest` is the topic's version for values that name none.
    """

    def __init__(self, name: TopicName, latest: SchemaVersion | None) -> None:
        self._name = name
        self._latest = latest
        self._exported: dict[int, SchemaVersion] = {}
        self._first_history: list[SchemaVersion] | None = None
        self._used: list[SchemaVersion] = []
        self._ids: dict[tuple[int, str | bytes], int] = {}

    def add_source(self, source: SchemaSource, version: int | None) -> str | None:
        """Note where a line's version is defined. Return the problem, if any."""
        if source.topic and version is not None and source.topic != str(self._name):
            return "has the schema of another topic, which only `scalable-topics messages import` can copy"

        try:
            if source.history:
                history = [
                    SchemaVersion(info["version"], read_schema(info), 0, is_deleted=info["deleted"])
                    for info in source.history["versions"]
                ]
                self._exported = {exported.version: exported for exported in history}
                self._first_history = self._first_history or history
            if source.definition and version is not None:
                definition = source.definition
                schema = parse_schema(definition.type, definition.data, definition.properties)
                self._exported[version] = SchemaVersion(version, schema, 0, is_deleted=False)
        except SchemaInvalid as error:
            return f"has an invalid schema: {error.problem}"
        return None

    def find_schema(self, version: int | None) -> tuple[int, Schema] | str:
        """Return the id and the definition of a line's version, or why the topic cannot take it."""
        try:
            found = self._find(version)
            identity = found.version, found.schema.digest
            if identity not in self._ids:
                self._check(found)
                self._ids[identity] = len(self._used)
                self._used.append(found)
        except (SchemaNotFound, SchemaIncompatible) as error:
            return error.reason

        if len(self._used) > MAX_VERSIONS:
            return f"a file can use at most {MAX_VERSIONS:,} versions"
        return self._ids[identity], found.schema

    def _find(self, version: int | None) -> SchemaVersion:
        if version is None:
            assert self._latest is not None
            return self._latest
        if version not in self._exported:  # Without a definition, a message keeps its number.
            return registry.get_schema(topic=self._name, version=version)

        # An older release may have exported an invalid definition. Its messages are still copied.
        (exported,) = registry.check_all([self._exported[version]])
        return exported

    def _check(self, used: SchemaVersion) -> None:
        if self._latest is None or used.schema.problem or self._is_stored(used):
            return
        if problem := registry.find_incompatibility(topic=self._name, schema=used.schema):
            raise SchemaIncompatible(strategy=registry.get_strategy(scope=self._name).value, problem=problem)

    def _is_stored(self, used: SchemaVersion) -> bool:
        with suppress(SchemaNotFound):
            return registry.get_schema(topic=self._name, version=used.version).schema == used.schema
        return False

    def register(self, *, role: str) -> list[int]:
        """Add what the topic lacks, and return its version for each id. Raises the registry's errors."""
        history = self._first_history
        if history and self._latest is None and len(history) <= MAX_VERSIONS:
            with suppress(SchemaHistoryExists):
                registry.import_history(topic=self._name, versions=history)

        return [used.version if self._is_stored(used) else self._add(used, role) for used in self._used]

    def _add(self, used: SchemaVersion, role: str) -> int:
        # As the latest version, it would also apply to the topic's own producers.
        is_hidden = used.is_deleted or self._latest is not None
        register = registry.register_deleted_schema if is_hidden else registry.register_schema
        return register(topic=self._name, schema=used.schema, role=role)
