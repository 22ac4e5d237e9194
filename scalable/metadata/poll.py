"""The versions of topics and namespaces, in the order of their ids. A missing one has None."""

from scalable.db import prepared

_TOPICS = """
SELECT EXISTS (SELECT FROM scalable_topic WHERE id = watched.id)
  FROM unnest(%s::bigint[]) WITH ORDINALITY AS watched (id, i) ORDER BY i
"""
_TOPOLOGIES = """
SELECT (SELECT ROW(topic.revision, lease.node_id)::text
          FROM scalable_topic AS topic
          LEFT JOIN scalable_controllerlease AS lease ON lease.topic_id = topic.id
         WHERE topic.id = watched.id)
  FROM unnest(%s::bigint[]) WITH ORDINALITY AS watched (id, i) ORDER BY i
"""
# The highest id would miss a change that commits late.
_NAMESPACES = """
SELECT (SELECT ROW(namespace.id, count(change.id), sum(change.id))::text
          FROM scalable_namespace AS namespace
          LEFT JOIN scalable_topicchange AS change ON change.namespace_id = namespace.id
         WHERE namespace.tenant = split_part(path, '/', 1) AND namespace.name = split_part(path, '/', 2)
         GROUP BY namespace.id)
  FROM unnest(%s::text[]) WITH ORDINALITY AS watched (path, i) ORDER BY i
"""


def topics_exist(incarnations: list[int]) -> list[bool]:
    return [exists for (exists,) in prepared.execute(_TOPICS, [incarnations], prepare=False)]


def read_topologies(incarnations: list[int]) -> list[str | None]:
    return [version for (version,) in prepared.execute(_TOPOLOGIES, [incarnations], prepare=False)]


def read_namespaces(paths: list[str]) -> list[str | None]:
    return [version for (version,) in prepared.execute(_NAMESPACES, [paths], prepare=False)]
