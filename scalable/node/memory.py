"""The memory that clients can make a node hold, per role, per tenant and in total.

Each pool covers one stage of a message's way. A stage waits only for later ones, so they cannot deadlock.
"""

from django.conf import settings

from scalable.node.fairness import FairPool, Reservation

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
uploads = _create_pool("upload bytes", factor=4)
"""Batches and bodies that wait for Pulsar. Producers share sockets, so an excess is refused, not delayed."""


class Movable:
    """A reservation that moves to `uploads` while its holder waits for Pulsar.

    In its own pool, it would make the role's other topics wait for a hanging Pulsar too.
    """

    def __init__(self, reservation: Reservation) -> None:
        self.caller = reservation.caller
        self._reservation = reservation
        self._parked: Reservation | None = None
        """The reservation in `uploads`, which has the whole amount while any upload runs."""
        self._uploads = 0

    @property
    def is_uploading(self) -> bool:
        return self._parked is not None

    def count_uploads(self, change: int) -> None:
        """Note that an upload has started (1) or ended (-1)."""
        self._uploads += change

        if self._uploads and self._parked is None:
            self._parked = uploads.reservation(self.caller)
            self._parked.resize(self._reservation.amount)
            self._reservation.resize(0)
        elif not self._uploads and self._parked is not None:
            parked, self._parked = self._parked, None
            self._reservation.resize(parked.amount)
            parked.release()

    def resize(self, amount: int) -> None:
        (self._parked or self._reservation).resize(amount)

    def release(self) -> None:
        self.resize(0)
