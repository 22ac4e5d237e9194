"""Keep the backlog quotas of a cluster's namespaces current, so that the diagnosis can find full topics."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

from msgspec.structs import replace

from scalable.domain.attached.quotas import NamespaceQuota
from scalable.domain.configuration.pulsar_policies import Policies
from scalable.domain.configuration.settings import BACKLOG_QUOTA, QUOTA_ACTION
from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.domain.names import NamespaceName
from scalable.domain.quotas import UNLIMITED
from scalable.metadata import attached
from scalable.pulsar import policies
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached.poll import THREADS, Poll

REFRESH_MS = 30_000
MAX_NAMESPACES = 50
"""In one poll. Those that were asked longest ago go first."""
WORK_SECONDS = 3.0


def refresh_quotas(poll: Poll, admin: PulsarAdmin) -> None:
    """Read the quotas that are due. One that cannot be read keeps its last value. Raises LeaseLost."""
    stored = attached.read_quotas(poll.lease.cluster).get(poll.lease.cluster, {})
    names = (attachment.remote_name for attachment in poll.mirrors.values())
    namespaces = {f"{name.tenant}/{name.namespace}" for name in names}
    quotas = {namespace: stored.get(namespace, NamespaceQuota()) for namespace in namespaces}

    due = [namespace for namespace, quota in quotas.items() if poll.at_ms - quota.read_at_ms >= REFRESH_MS]
    due.sort(key=lambda namespace: quotas[namespace].read_at_ms)
    if due:
        for namespace, in_force in _read(admin, due[:MAX_NAMESPACES]).items():
            quota = quotas[namespace] if in_force is None else _to_quota(in_force)
            quotas[namespace] = replace(quota, read_at_ms=poll.at_ms)

    if quotas != stored:
        attached.write_quotas(poll.lease, quotas)


def _read(admin: PulsarAdmin, namespaces: Sequence[str]) -> dict[str, Policies | None]:
    """Return the policies in force of the namespaces that were tried, with None for a failure."""
    threads = ThreadPoolExecutor(THREADS, "pulsar-quota")
    defaults = threads.submit(_read_defaults, admin)
    requests = {
        namespace: threads.submit(policies.read_level, admin, NamespaceName(*namespace.split("/")))
        for namespace in namespaces
    }
    wait([defaults, *requests.values()], WORK_SECONDS)
    threads.shutdown(wait=False, cancel_futures=True)

    answers: dict[str, Policies | None] = {}
    for namespace, request in requests.items():
        if request.cancelled():
            continue

        answers[namespace] = None
        with suppress(TimeoutError, PulsarUnavailable, PulsarRefused):
            answers[namespace] = request.result(timeout=0).over(defaults.result(timeout=0))
    return answers


def _read_defaults(admin: PulsarAdmin) -> Policies:
    try:
        return policies.read_configured_defaults(admin)
    except PulsarRefused:  # Only a superuser may read them.
        return Policies()


def _to_quota(in_force: Policies) -> NamespaceQuota:
    limit_bytes = in_force.get(BACKLOG_QUOTA)
    return NamespaceQuota(
        limit_bytes=None if limit_bytes == UNLIMITED else limit_bytes,
        drops_messages=in_force.get(QUOTA_ACTION) == "drop_oldest",
        limit_seconds=in_force.rejecting_age_seconds,
    )
