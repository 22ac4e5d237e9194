"""The memory that clients can make a node hold, per role, per tenant and in total.

Each pool covers one stage of a message's way. A stage waits only for later ones, so they cannot deadlock.
"""

from django.conf import settings

from scalable.node.fairness import FairPool

FREE_BYTES = 4_096
"""A connection needs no reservation for this much."""
STALL_SECONDS = 1.0
"""How long a client may read nothing while its role or tenant has no memory for other deliveries."""
ROLE_FRACTION = 2 / 3
TENANTS_PER_NODE = 8


def _create_pool(name: str, *, factor: int = 1) -> FairPool:
    limit_bytes = factor * settings.SCALABLE_TENANT_BUFFER_BYTES
    return FairPool(
        name,
        total=TENANTS_PER_NODE * limit_bytes,
        per_tenant=limit_bytes,
        per_role=ROLE_FRACTION * limit_bytes,
        floor=limit_bytes // 16,
    )


unread = _create_pool("unread bytes", factor=2)
"""Input that has arrived while its connection waits. It is already in memory, so an excess is refused."""
incoming = _create_pool("incoming bytes")
"""Frames and bodies, from their announced length until they are handled. Reserve before reading."""
appends = _create_pool("append bytes")
"""Batches that wait for their commit."""
outgoing = _create_pool("outgoing bytes", factor=2)
"""Deliveries and responses that clients have yet to read."""
