"""Sign and verify the identity that a node forwards when it relays a consumer to the topic's leader.

The leader sees the relaying node's certificate and IP address, so the node states those of the consumer.
The statement names no role or permission. The leader finds those itself, as for a direct connection.
See docs/design/controller.md#relays.
"""

import base64
import time
import uuid
from collections import OrderedDict

import msgspec
from django.conf import settings
from django.core.signing import BadSignature, Signer

from scalable.domain.errors import TooManyRequests, Unauthenticated

VALID_SECONDS = 60.0
"""An identity is used at once. This allows for the difference between two nodes' clocks."""
MAX_USED = 200_000
"""More handshakes than a node can serve while it remembers an identity."""


class ForwardedIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """A relayed consumer. It is valid for one connection, to one subscription on one node."""

    leader_id: uuid.UUID
    """A node gets a new id when it starts, so it need not remember the used identities beyond a restart."""
    path: str
    """The tenant, namespace, topic and subscription, as in the socket's URL."""
    address: str
    certificate: bytes | None
    """The consumer's verified certificate as DER, or None if the consumer has a token."""
    issued_at_seconds: float
    nonce: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


def sign(identity: ForwardedIdentity) -> str:
    return _make_signer().sign(base64.urlsafe_b64encode(msgspec.msgpack.encode(identity)).decode())


def _make_signer() -> Signer:
    """The salt derives a separate key, so that a token and a forwarded identity never pass for each other."""
    fallback_secret = settings.SCALABLE_TOKEN_SECRET_FALLBACK
    return Signer(
        key=settings.SCALABLE_TOKEN_SECRET,
        fallback_keys=[fallback_secret] if fallback_secret else [],
        salt="scalable.relay",
    )


class Verifier:
    """Accepts each forwarded identity once. Use it only on the event loop."""

    def __init__(self) -> None:
        self._used: OrderedDict[uuid.UUID, float] = OrderedDict()
        """When each used identity expires, by its nonce, in the order of use."""

    def read(self, signed: str, *, node_id: uuid.UUID) -> ForwardedIdentity:
        """Return an identity that is valid on this node, without using it up. Raises Unauthenticated."""
        try:
            payload = _make_signer().unsign(signed)
        except BadSignature:
            raise Unauthenticated(problem="the forwarded identity has an invalid signature") from None
        identity = msgspec.msgpack.decode(base64.urlsafe_b64decode(payload), type=ForwardedIdentity)

        if abs(time.time() - identity.issued_at_seconds) > VALID_SECONDS:
            raise Unauthenticated(problem="the forwarded identity has expired, or the nodes' clocks differ")
        if identity.leader_id != node_id:
            raise Unauthenticated(problem="the forwarded identity is meant for another node")
        if identity.nonce in self._used:
            raise Unauthenticated(problem="the forwarded identity was already used")
        return identity

    def use(self, signed: str, *, node_id: uuid.UUID, path: str) -> ForwardedIdentity:
        """Accept an identity for a connection to `path`. Raises Unauthenticated or TooManyRequests."""
        identity = self.read(signed, node_id=node_id)
        if identity.path != path:
            raise Unauthenticated(problem="the forwarded identity is meant for another subscription")

        self._forget_expired()
        if len(self._used) >= MAX_USED:  # Forgetting a valid identity would allow its replay.
            raise TooManyRequests(limit=MAX_USED, limit_name="recent relays", retry_after_seconds=1.0)

        self._used[identity.nonce] = identity.issued_at_seconds + VALID_SECONDS
        return identity

    def _forget_expired(self) -> None:
        now = time.time()
        while self._used and next(iter(self._used.values())) < now:
            self._used.popitem(last=False)


verifier = Verifier()
