"""A namespace's configuration as one document."""

from typing import Any, cast

from msgspec import UNSET, UnsetType

from scalable.api.core.json_limits import JsonLimit
from scalable.api.core.parsing import Query
from scalable.api.rest.common import NAMESPACE
from scalable.api.rest.configuration import CHANGE_ERRORS, CONFIGURATION, serialize_report, wait_for_nodes
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.configuration.documents.model import MAX_VALUES
from scalable.domain.configuration.documents.omissions import OmittedGrant
from scalable.domain.configuration.documents.plan import WARNINGS
from scalable.domain.configuration.documents.schema import SCHEMA
from scalable.domain.errors import DocumentTooLarge, InvalidDocument, NamespaceNotFound, TopicNotFound
from scalable.domain.names import NamespaceName
from scalable.services.configuration import changes, documents
from scalable.wire import rest

api = Router("Configuration")

CONFIG = f"{NAMESPACE}/config"


@api.get(f"{CONFIGURATION}/schema", Permission.AUTHENTICATED)
def get_config_schema() -> dict[str, Any]:
    """Get the JSON Schema of a configuration file."""
    return SCHEMA


class ExportConfigQuery(Query):
    """`grants` adds the grants, and needs the admin permission. Repeat `topic` to export only some topics."""

    grants: bool = False
    topic: list[str] = []


@api.get(CONFIG, Permission.LOOKUP, errors=[NamespaceNotFound, TopicNotFound, DocumentTooLarge])
def export_config(namespace: NamespaceName, query: ExportConfigQuery, subject: Subject) -> dict[str, Any]:
    """Export the configuration of a namespace, its topics and their subscriptions."""
    return documents.export(
        name=namespace, subject=subject, with_grants=query.grants, topic_names=query.topic
    )


class ApplyConfigQuery(Query):
    """`preview` only plans. `copyAccess` takes grants and subscription roles from another namespace's file.

    `copyProperties` takes the topics' properties from such a file.
    `standby` leaves replicated subscriptions to replication. By default, it is true if a peer has created
    one of the namespace's topics or subscriptions.
    """

    preview: bool = False
    allow_disruption: bool = False
    copy_access: bool = False
    copy_properties: bool = False
    standby: bool | UnsetType = UNSET


@api.post(
    CONFIG,
    Permission.ADMIN,
    errors=[InvalidDocument, DocumentTooLarge, *CHANGE_ERRORS],
    audit=changes.APPLY_ACTION,
    preview_permission=Permission.LOOKUP,
    body_limit=JsonLimit(values=MAX_VALUES, keys=MAX_VALUES),
    replayable=False,  # Sending a document again is how a client finishes applying it.
)
def apply_config(
    namespace: NamespaceName, query: ApplyConfigQuery, body: dict[str, Any], subject: Subject
) -> rest.ConfigPlan:
    """Plan or apply a configuration file (a plan needs only lookup, and compares grants with admin)."""
    is_observer = query.preview and not documents.is_administrator(name=namespace, subject=subject)
    plan, omitted_topics = documents.plan(
        name=namespace,
        body=body,
        subject=subject,
        with_grants=not is_observer,
        copy_access=query.copy_access,
        copy_properties=query.copy_properties,
        standby=None if query.standby is UNSET else query.standby,
    )

    with documents.locate_errors(plan):
        if query.preview:
            report = changes.preview(changes=plan.changes, subject=subject, is_observer=is_observer)
        else:
            report = wait_for_nodes(
                changes.apply(changes=plan.changes, subject=subject, allow_disruption=query.allow_disruption)
            )

    return {
        "namespace": namespace.path,
        **serialize_report(report),
        "omittedTopics": omitted_topics,
        "omittedSubscriptions": plan.omitted_subscriptions,
        "omittedGrants": _serialize_grants(namespace, plan.omitted_grants),
        "omittedFields": plan.omitted_fields,
        "warnings": [
            {"kind": kind, "message": WARNINGS[kind], "names": names} for kind, names in plan.warnings.items()
        ],
    }


def _serialize_grants(
    namespace: NamespaceName, grants: list[OmittedGrant] | None
) -> list[rest.RoleGrant] | None:
    if grants is None:
        return None
    return [
        {
            "role": grant.role,
            "scope": f"{namespace.path}/{grant.topic}".removesuffix("/"),
            "actions": cast("list[rest.Action]", grant.actions),
        }
        for grant in grants
    ]
