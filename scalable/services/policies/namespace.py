"""Read namespace settings and change the namespace's autoscale policy."""

from dataclasses import dataclass
from typing import Any

from django.db import transaction

from scalable import events
from scalable.domain.autoscale.policy import EffectivePolicy, parse_override, validate
from scalable.metadata.topics import namespaces as metadata
from scalable.services.audit import log as audit_log
from scalable.services.policies.autoscale import resolve


@dataclass(frozen=True, slots=True)
class NamespaceSettings:
    """A namespace's state and overrides. None means that the server default applies."""

    auto_scale_policy: dict[str, Any] | None
    retention_seconds: int | None
    session_grace_seconds: float | None
    deleting: bool
    created_at_ms: int


def get_settings(*, tenant: str, namespace: str) -> NamespaceSettings:
    """Return a namespace's settings. Raises NamespaceNotFound."""
    row = metadata.read_settings(tenant, namespace)
    return NamespaceSettings(
        row.auto_scale_policy,
        row.retention_seconds,
        row.session_grace_seconds,
        row.deleting,
        row.created_at_ms,
    )


def effective_policy(*, tenant: str, namespace: str) -> EffectivePolicy:
    """Return the policy that the namespace's topics inherit, with each field's source.

    Raises NamespaceNotFound.
    """
    return resolve(namespace=metadata.read_settings(tenant, namespace).auto_scale_policy)


def preview_policy(*, tenant: str, namespace: str, override: object) -> EffectivePolicy:
    """Validate an override and return the policy that the namespace would have with it.

    Raises NamespaceNotFound, UnknownField, MalformedPolicy or PolicyInvalid.
    """
    effective = resolve(namespace=parse_override(override))
    metadata.read_settings(tenant, namespace)
    validate(effective.policy)
    return effective


def set_auto_scale_policy(*, tenant: str, namespace: str, override: object, actor: str) -> None:
    """Replace a namespace's policy override. Topics use it from their next evaluation.

    A topic whose own override conflicts with it stops scaling until the conflict is resolved.

    Raises NamespaceNotFound, UnknownField, MalformedPolicy or PolicyInvalid.
    """
    parsed = parse_override(override)
    with transaction.atomic():
        record = metadata.lock(tenant, namespace)
        validate(resolve(namespace=parsed).policy)
        audit_log.record(
            "namespace.policy",
            record,
            actor=actor,
            before=metadata.read_settings(tenant, namespace).auto_scale_policy,
            after=parsed,
        )
        _write(record, parsed)


def remove_auto_scale_policy(*, tenant: str, namespace: str, actor: str) -> None:
    """Remove a namespace's policy override. Raises NamespaceNotFound."""
    with transaction.atomic():
        record = metadata.lock(tenant, namespace)
        before = metadata.read_settings(tenant, namespace).auto_scale_policy
        audit_log.record("namespace.policy", record, actor=actor, before=before)
        _write(record, None)


def _write(namespace: metadata.NamespaceRecord, override: dict[str, Any] | None) -> None:
    metadata.write_auto_scale_policy(namespace.namespace_id, override)
    events.publish(events.NamespacePolicyChanged(namespace.tenant, namespace.name))
