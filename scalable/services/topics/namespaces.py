"""Create and delete namespaces. Deletion proceeds topic by topic and resumes after a crash."""

import logging
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.access import SYSTEM_TENANT, Scope
from scalable.domain.errors import (
    AlreadyExists,
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    NamespaceProtected,
    TopicDeleted,
    TopicNotFound,
    TopicProtected,
    TopicsDisabled,
)
from scalable.domain.names import validate_part
from scalable.metadata import access, migration
from scalable.metadata import namespaces as namespace_metadata
from scalable.metadata.namespaces import NamespaceRecord
from scalable.services import audit, limits
from scalable.services.access import grants
from scalable.services.topics.lifecycle import delete_topic
from scalable.services.webhooks import lifecycle as webhooks

logger = logging.getLogger(__name__)

SWEEPER = "namespace deletion"
TOPICS_PER_CALL = 1_000
TOPICS_PER_PAGE = 100
SECONDS_PER_CALL = 15.0
"""The time limit for one deletion call. It is shorter than the clients' request timeout."""
NAMESPACES_PER_SWEEP = 10


def create_namespace(
    *, tenant: str, namespace: str, configure: Callable[[], None] | None = None, create_only: bool = False
) -> None:
    """Create a namespace if it does not exist. `configure` sets up a new one in the same transaction.

    Raises InvalidName, NamespaceProtected, TenantNotFound, NamespaceDeleting, LimitExceeded, or with
    `create_only` AlreadyExists.
    """
    validate_part(tenant, "tenant")
    validate_part(namespace, "namespace")
    if tenant == SYSTEM_TENANT:
        raise NamespaceProtected(namespace=f"{tenant}/{namespace}")

    with transaction.atomic():
        access.prevent_tenant_deletion(tenant)
        record, is_new = namespace_metadata.insert(tenant, namespace)
        if is_new:
            limits.check_namespace(tenant)
            audit.record("namespace.create", record)
            if configure:
                configure()

    if record.deleting:
        raise NamespaceDeleting(namespace=str(record))
    if create_only and not is_new:
        raise AlreadyExists(problem=f"Namespace {record} already exists")


def delete_namespace(*, tenant: str, namespace: str, force: bool = False, actor: str) -> bool:
    """Start or continue deleting a namespace, and return whether the deletion is complete.

    `force` is required if it has topics. The namespace rejects new topics from now on. Each call deletes a
    bounded number, and `finish_deletions` deletes the rest.

    Raises NamespaceNotFound, NamespaceProtected, NamespaceNotEmpty, TopicProtected, TopicMigrating or
    TopicsDisabled.
    """
    with transaction.atomic():
        locked = namespace_metadata.lock(tenant, namespace)
        if locked.tenant == SYSTEM_TENANT:
            raise NamespaceProtected(namespace=str(locked))
        migration.require_none(namespace_id=locked.namespace_id)

        topic_count = namespace_metadata.count_topics(locked.namespace_id)
        if topic_count and not settings.SCALABLE_TOPICS_ENABLED:
            raise TopicsDisabled(namespace=str(locked), topics=topic_count)
        if protected := namespace_metadata.find_protected_topic(locked):
            raise TopicProtected(topic=str(protected))
        if topic_count and not force and not locked.deleting:
            raise NamespaceNotEmpty(namespace=str(locked), topics=topic_count)

        if not locked.deleting:
            namespace_metadata.begin_deleting(locked.namespace_id)
            audit.record("namespace.delete", locked, actor=actor, before={"topics": topic_count})

    return _delete_topics(locked, actor)


def finish_deletions() -> list[str]:
    """Continue unfinished deletions and return the namespaces that are now deleted."""
    finished = []
    for namespace in namespace_metadata.deleting(limit=NAMESPACES_PER_SWEEP):
        try:
            # A request may still be deleting the oldest topics. In the same order, the two would compete for
            # each topic, and the loser's rollback would discard its connection's prepared statements.
            if _delete_topics(namespace, SWEEPER, newest_first=True):
                finished.append(str(namespace))
        except Exception:
            logger.exception("Could not delete namespace %s; the next sweep will retry", namespace)
    return finished


def _delete_topics(namespace: NamespaceRecord, actor: str, *, newest_first: bool = False) -> bool:
    """Delete topics until a per-call limit is reached. Return True once the namespace is deleted."""
    deadline = monotonic() + SECONDS_PER_CALL
    for _ in range(TOPICS_PER_CALL // TOPICS_PER_PAGE):
        page = namespace_metadata.list_topics(namespace, limit=TOPICS_PER_PAGE, newest_first=newest_first)
        if not page:
            return _delete_row(namespace, actor)

        for name, incarnation in page:
            with suppress(TopicNotFound, TopicDeleted):  # Another process may have deleted the topic.
                delete_topic(name=name, incarnation=incarnation, force=True, actor=actor)
            if monotonic() >= deadline:
                return False
    return False


def _delete_row(namespace: NamespaceRecord, actor: str) -> bool:
    with transaction.atomic():
        try:
            locked = namespace_metadata.lock(namespace.tenant, namespace.name)
        except NamespaceNotFound:
            return True
        if locked.namespace_id == namespace.namespace_id:
            namespace_metadata.delete(locked.namespace_id)
            grants.delete_within(scope=Scope(namespace.tenant, namespace.name))
            webhooks.delete_within(scope=str(locked), actor=actor)
            events.publish(events.NamespaceChanged(namespace.tenant, namespace.name))
        return True
