"""Show and change the retention, TTL and backlog quota of an attached namespace. Only Pulsar stores them.

Each function raises NamespaceNotFound, CredentialUnreadable, PulsarUnavailable or PulsarRefused.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from scalable.domain.access import Scope
from scalable.domain.attached import split_tenant
from scalable.domain.configuration.pulsar_policies import PULSAR_POLICIES, Policies
from scalable.domain.configuration.settings import Setting
from scalable.domain.errors import PulsarChangeIgnored
from scalable.domain.names import NamespaceName
from scalable.metadata import namespaces
from scalable.pulsar import policies as calls
from scalable.pulsar.admin import PulsarAdmin
from scalable.services import capabilities
from scalable.services.attached.changes import Attempt, connect


def read_policies(namespace: NamespaceName) -> Policies:
    cluster, remote_name = _locate(namespace)
    with connect(cluster) as admin:
        return calls.read_policies(admin, remote_name)


def set_policies(namespace: NamespaceName, values: Mapping[Setting, Any]) -> None:
    """Set valid values, in the order of `PULSAR_POLICIES`. Pulsar takes one policy at a time.

    Also raises InvalidParameter before any change, and PulsarOutcomeUnknown or PulsarChangeIgnored.
    """
    cluster, remote_name = _locate(namespace)
    with connect(cluster) as admin:
        old = wanted = calls.read_policies(admin, remote_name)
        for setting, value in values.items():
            wanted = wanted.with_value(setting, value)

        for new in old.list_steps(wanted):
            _write(admin, namespace, remote_name, old, new)
            old = new


def _write(
    admin: PulsarAdmin, namespace: NamespaceName, remote_name: NamespaceName, old: Policies, new: Policies
) -> None:
    changed = [setting for setting in PULSAR_POLICIES if old.get(setting) != new.get(setting)]
    attempt = Attempt.begin(
        f"namespace.{changed[0].action}",
        namespace,
        f"changed {changed[0].name} of {remote_name.path}",
        before={setting.field: old.get(setting) for setting in changed},
        after={setting.field: new.get(setting) for setting in changed},
    )
    with attempt.sending():
        calls.write_policy(admin, remote_name, old, new)

    def is_stored(stored: Policies) -> bool:
        return all(stored.get(setting) == new.get(setting) for setting in changed)

    if not is_stored(attempt.read_back(partial(calls.read_policies, admin, remote_name), is_stored)):
        raise PulsarChangeIgnored(change=attempt.change, problem="it still reports another value")
    attempt.confirm()


def _locate(namespace: NamespaceName) -> tuple[str, NamespaceName]:
    """A namespace that is not shown here may be one that the cluster's settings leave out."""
    capabilities.require_selected(Scope(namespace.tenant, namespace.namespace))
    namespaces.read(namespace.tenant, namespace.namespace)
    cluster, tenant = split_tenant(namespace.tenant)
    return cluster, replace(namespace, tenant=tenant)
