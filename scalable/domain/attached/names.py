"""Local names of attached topics. Tenant `acme` of cluster `prod` is called `pulsar.prod.acme` here."""

import re
from dataclasses import replace

from scalable.domain.errors import InvalidParameter, OwnedByPulsar
from scalable.domain.names import TopicName

TENANT_PREFIX = "pulsar."
CLUSTER_PATTERN = "[a-z0-9][a-z0-9_-]{0,39}"
"""A cluster name has no dot, so that two clusters never produce the same tenant name."""


def validate_cluster(name: str) -> str:
    """Return a valid cluster name, or raise InvalidParameter."""
    if not re.fullmatch(CLUSTER_PATTERN, name):
        problem = "use up to 40 lowercase letters, digits, '-' and '_', starting with a letter or digit"
        raise InvalidParameter(parameter="cluster", value=name, problem=problem)
    return name


def is_attached(tenant: str) -> bool:
    return tenant.startswith(TENANT_PREFIX)


def require_local(tenant: str) -> None:
    """Raise OwnedByPulsar if the tenant is reserved for an attached cluster."""
    if is_attached(tenant):
        raise OwnedByPulsar(tenant=tenant)


def tenant_prefix(cluster: str) -> str:
    return f"{TENANT_PREFIX}{cluster}."


def local_name(cluster: str, remote: TopicName) -> TopicName:
    """Return the name of a topic's mirror. Raises InvalidName if the tenant becomes too long."""
    return replace(remote, tenant=tenant_prefix(cluster) + remote.tenant)
