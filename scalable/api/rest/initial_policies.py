"""The policies in the body of a request that creates a namespace. Each is passed to its own endpoint."""

from collections.abc import Mapping
from dataclasses import astuple
from typing import Annotated, Any

import msgspec
from msgspec import Meta, field

from scalable.api.rest import access, autoscale, schemas, settings
from scalable.domain.access import Subject
from scalable.domain.configuration.settings import MAX_SECONDS
from scalable.domain.errors import InvalidParameter, MalformedBody
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.quotas import UNLIMITED
from scalable.domain.schemas import Strategy
from scalable.wire.described import PolicyOverrideJson

_UNSUPPORTED_DEFAULTS = {
    "offload_threshold": -1,
    "offload_threshold_in_seconds": -1,
    "subscription_auth_mode": "None",
    "is_allow_auto_update_schema_with_replicator": True,
}

_Grants = dict[str, access.Actions]


class AuthPolicies(msgspec.Struct):
    namespace_auth: _Grants = {}
    destination_auth: dict[str, _Grants] = {}


class InitialPolicies(msgspec.Struct):
    """The supported part of Pulsar's Policies. Bundles only spread load over brokers, so they are ignored."""

    bundles: Any = None
    replication_clusters: list[str] | None = None
    allowed_clusters: list[str] | None = None
    auth_policies: AuthPolicies | None = None
    retention_policies: settings.PulsarRetentionBody | None = None
    message_ttl_in_seconds: Annotated[int, Meta(ge=0, le=MAX_SECONDS)] | None = None
    subscription_expiration_time_minutes: Annotated[int, Meta(ge=0, le=MAX_SECONDS // 60)] | None = None
    schema_compatibility_strategy: Strategy | None = None
    deduplication: bool | None = field(name="deduplicationEnabled", default=None)
    auto_creation: settings.AutoCreationBody | None = field(name="autoTopicCreationOverride", default=None)
    auto_scale_policy: PolicyOverrideJson | None = field(name="scalableTopicAutoScalePolicy", default=None)


def parse_policies(body: Mapping[str, Any]) -> InitialPolicies:
    """Raises MalformedBody, or InvalidParameter for a policy that would be ignored."""
    try:
        policies = msgspec.convert({name: body[name] for name in body if body[name] != {}}, InitialPolicies)
    except msgspec.ValidationError as error:
        raise MalformedBody(problem=str(error)) from error

    _reject_unsupported(body, InitialPolicies)
    _reject_unsupported(body.get("auth_policies") or {}, AuthPolicies)
    return policies


def _reject_unsupported(body: Mapping[str, Any], shape: type[msgspec.Struct]) -> None:
    supported = {known.encode_name for known in msgspec.structs.fields(shape)}
    for name, value in body.items():
        is_default = _is_unset(value) or value == _UNSUPPORTED_DEFAULTS.get(name)
        if name not in supported and not is_default:
            problem = "this policy is not supported; leave it out"
            raise InvalidParameter(parameter=name[:100], value=str(value)[:100], problem=problem)


def _is_unset(value: object) -> bool:
    if isinstance(value, Mapping):
        return all(nested == {} for nested in value.values())
    return value is None or value is False or value == []


def set_policies(namespace: NamespaceName, policies: InitialPolicies, subject: Subject) -> None:
    """Set the policies of a new namespace. Whoever may create it has the permission for each endpoint."""
    if policies.retention_policies is not None:
        settings.set_pulsar_retention(namespace, policies.retention_policies)
    if policies.deduplication is not None:
        settings.set_deduplication(namespace, policies.deduplication)
    if policies.auto_creation is not None:
        settings.set_auto_creation(namespace, policies.auto_creation)
    if policies.auto_scale_policy is not None:
        autoscale.set_namespace_policy(namespace, policies.auto_scale_policy, subject)

    strategy = policies.schema_compatibility_strategy or Strategy.UNDEFINED
    if strategy is not Strategy.UNDEFINED:
        schemas.set_schema_strategy(namespace, strategy)

    _set_expiry(namespace, policies, subject)
    _grant(namespace, policies.auth_policies or AuthPolicies(), subject)


def _set_expiry(namespace: NamespaceName, policies: InitialPolicies, subject: Subject) -> None:
    """In Pulsar, 0 turns an expiry off."""
    quota = settings.NamespaceQuotaBody()
    if policies.message_ttl_in_seconds is not None:
        quota.message_ttl_seconds = policies.message_ttl_in_seconds or UNLIMITED
    if policies.subscription_expiration_time_minutes is not None:
        quota.subscription_expiry_seconds = policies.subscription_expiration_time_minutes * 60 or UNLIMITED

    if quota.changes:
        settings.set_namespace_quota(namespace, quota, subject)


def _grant(namespace: NamespaceName, policies: AuthPolicies, subject: Subject) -> None:
    for role, actions in policies.namespace_auth.items():
        access.grant_on_namespace(namespace, role, actions, subject)

    for name, grants in policies.destination_auth.items():
        topic = TopicName.resolve(name.removeprefix("persistent://"))
        if (topic.tenant, topic.namespace) != astuple(namespace):
            problem = f"the topic must be in {namespace}"
            raise InvalidParameter(parameter="destination_auth", value=name[:100], problem=problem)

        for role, actions in grants.items():
            access.grant_on_topic(topic, role, actions, subject)
