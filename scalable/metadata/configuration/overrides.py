"""Queries for the settings that a topic or a namespace can override. Both tables have the same columns."""

from dataclasses import dataclass, replace
from typing import Any, Literal

from psycopg.types.json import Jsonb

from scalable.db import prepared
from scalable.domain.errors import NamespaceNotFound, TopicNotFound
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata import namespaces, topics
from scalable.metadata.subscriptions import get_incarnation
from scalable.models import Namespace, Topic

_READ = """
SELECT topic.{column}, namespace.{column}
FROM scalable_topic AS topic JOIN scalable_namespace AS namespace ON namespace.id = topic.namespace_id
WHERE topic.id = %s
"""


@dataclass(frozen=True, slots=True)
class Overrides:
    """One setting as stored for a topic and its namespace, or for a namespace alone.

    `key` is the topic's incarnation or the namespace's id, according to `level`. A value of None inherits,
    and so does an empty string.
    """

    column: str
    level: Literal["topic", "namespace"]
    key: int
    topic: Any
    namespace: Any

    @property
    def own(self) -> Any:
        """The value at `level`."""
        return self.topic if self.level == "topic" else self.namespace

    def with_own(self, value: Any) -> Overrides:
        return replace(self, **{self.level: value})


def read(scope: SettingScope, column: str) -> Overrides:
    """Raises TopicNotFound or NamespaceNotFound."""
    if isinstance(scope, TopicName):
        return read_incarnation(get_incarnation(scope), column)

    rows = Namespace.objects.filter(tenant=scope.tenant, name=scope.namespace)
    for key, value in rows.values_list("pk", column):
        return Overrides(column, "namespace", key, None, value)
    raise NamespaceNotFound(namespace=str(scope))


def read_incarnation(incarnation: int, column: str) -> Overrides:
    """Raises TopicNotFound."""
    for own, inherited in prepared.execute(_READ.format(column=column), [incarnation]):
        return Overrides(column, "topic", incarnation, own, inherited)
    raise TopicNotFound(topic=f"#{incarnation}")


def lock(scope: SettingScope, column: str) -> Overrides:
    """Lock the topic or namespace, then read the setting. Raises TopicNotFound or NamespaceNotFound."""
    if isinstance(scope, TopicName):
        return read_incarnation(topics.lock_name(scope), column)

    namespaces.lock(scope.tenant, scope.namespace)
    return read(scope, column)


def write(stored: Overrides, value: Any) -> None:
    """Replace the value that `lock` returned as `own`."""
    statement = f"UPDATE scalable_{stored.level} SET {stored.column} = %s WHERE id = %s"
    prepared.execute(statement, [Jsonb(value) if isinstance(value, dict) else value, stored.key])


def is_backend_selected(backend: str) -> bool:
    """Return whether any topic or namespace selects this storage backend."""
    return any(model.objects.filter(storage_backend=backend).exists() for model in (Namespace, Topic))
