"""Namespaces: made, and deleted topic by topic, by whoever comes after a process that died over it."""

import logging
from contextlib import suppress
from time import monotonic

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.access import Scope
from scalable.domain.errors import (
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    NamespaceProtected,
    TopicDeleted,
    TopicNotFound,
    TopicsDisabled,
)
from scalable.domain.names import validate_part
from scalable.metadata.access import tenants
from scalable.metadata.autoscale.decisions import SYSTEM_TENANT
from scalable.metadata.topics import namespaces as metadata
from scalable.metadata.topics.namespaces import NamespaceRecord
from scalable.services.access import grants
from scalable.services.audit import log as audit_log
from scalable.services.topics.lifecycle import delete_topic

logger = logging.getLogger(__name__)

SWEEPER = "namespace deletion"
TOPICS_PER_CALL = 1_000
TOPICS_PER_PAGE = 100
SECONDS_PER_CALL = 15.0
"""Less than clients wait for an answer; topics of a busy database take long."""
NAMESPACES_PER_SWEEP = 10


def create_namespace(*, tenant: str, namespace: str, actor: str) -> None:
    """Make a namespace; one that exists stays as it is.

    Raises InvalidName, NamespaceProtected, TenantNotFound, NamespaceDeleting.
    """
    validate_part(tenant, "tenant")
    validate_part(namespace, "namespace")
    if tenant == SYSTEM_TENANT:
        raise NamespaceProtected(namespace=f"{tenant}/{namespace}")
    with transaction.atomic():
        tenants.hold(tenant)
        found, is_new = metadata.insert(tenant, namespace)
        if is_new:
            audit_log.record("namespace.create", found, actor=actor)
    if found.deleting:
        raise NamespaceDeleting(namespace=str(found))


def delete_namespace(*, tenant: str, namespace: str, force: bool = False, actor: str) -> bool:
    """Delete a namespace, with its topics if forced, and tell whether that is finished.

    No topic is made in it from now on. A call deletes a bounded number of topics; the next one, or the
    sweep, goes on. Raises NamespaceNotFound, NamespaceProtected, NamespaceNotEmpty, and TopicsDisabled for
    topics while they are.
    """
    with transaction.atomic():
        found = metadata.lock(tenant, namespace)
        if found.tenant == SYSTEM_TENANT:
            raise NamespaceProtected(namespace=str(found))
        topics = metadata.count_topics(found.namespace_id)
        if topics and not settings.SCALABLE_TOPICS_ENABLED:
            raise TopicsDisabled(namespace=str(found), topics=topics)
        if topics and not force and not found.deleting:
            raise NamespaceNotEmpty(namespace=str(found), topics=topics)
        if not found.deleting:
            metadata.begin_deleting(found.namespace_id)
            audit_log.record("namespace.delete", found, actor=actor, before={"topics": topics})
    return _delete_topics(found, actor)


def finish_deletions() -> list[str]:
    """Go on with the deletions of namespaces that somebody began, and name those that are finished."""
    finished = []
    for namespace in metadata.deleting(limit=NAMESPACES_PER_SWEEP):
        try:
            if _delete_topics(namespace, SWEEPER):
                finished.append(str(namespace))
        except Exception:
            logger.exception("The deletion of %s stopped", namespace)
    return finished


def _delete_topics(namespace: NamespaceRecord, actor: str) -> bool:
    """Delete as many topics as there is time for, one at least; True when the namespace is gone, too."""
    ends_at = monotonic() + SECONDS_PER_CALL
    for _ in range(TOPICS_PER_CALL // TOPICS_PER_PAGE):
        found = metadata.some_topics(namespace, limit=TOPICS_PER_PAGE)
        if not found:
            return _delete_row(namespace)
        for name, incarnation in found:
            with suppress(TopicNotFound, TopicDeleted):  # another deletes as well, and its name may be anew
                delete_topic(name=name, incarnation=incarnation, force=True, actor=actor)
            if monotonic() >= ends_at:
                return False
    return False


def _delete_row(namespace: NamespaceRecord) -> bool:
    with transaction.atomic():
        try:
            found = metadata.lock(namespace.tenant, namespace.name)
        except NamespaceNotFound:
            return True
        if found.namespace_id == namespace.namespace_id:
            metadata.delete(found.namespace_id)
            grants.forget(scope=Scope(namespace.tenant, namespace.name))
            events.publish(events.NamespaceChanged(namespace.tenant, namespace.name))
        return True
