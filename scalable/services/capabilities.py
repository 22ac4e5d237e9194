"""Ask what a topic can do. Endpoints and the console ask here, and not where the topic is stored."""

import re

from scalable.domain.access import Scope
from scalable.domain.attached.topics import CLUSTER_PATTERN, split_tenant
from scalable.domain.capabilities import Capability, ClusterAccess, find_deselection, find_refusal
from scalable.domain.errors import ScalableError
from scalable.domain.names import is_attached
from scalable.metadata import attached


def list_refusals(scope: Scope) -> dict[Capability, ScalableError]:
    """Return what a topic, or the topics of a namespace or tenant, cannot do. The scope need not exist."""
    if not is_attached(scope.tenant):
        return {}

    access = _read_access(scope)
    refusals = {capability: find_refusal(capability, scope, access) for capability in Capability}
    return {capability: refusal for capability, refusal in refusals.items() if refusal}


def require(capability: Capability, scope: Scope) -> None:
    """Raise the error that `list_refusals` has for a capability, if any."""
    if refusal := find_refusal(capability, scope, _read_access(scope)):
        raise refusal


def require_selected(scope: Scope) -> None:
    """For a request to Pulsar that needs no allowance. Raises NamespaceNotFound."""
    if deselection := find_deselection(scope, _read_access(scope)):
        raise deselection


def _read_access(scope: Scope) -> ClusterAccess:
    """It is never cached, so a withdrawal applies to the next request. A local topic needs no query."""
    if not is_attached(scope.tenant):
        return ClusterAccess()

    cluster, _ = split_tenant(scope.tenant)
    return attached.read_access(cluster) if re.fullmatch(CLUSTER_PATTERN, cluster) else ClusterAccess()
