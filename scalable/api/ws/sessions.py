"""The endpoints of consumers and transactions. Each socket carries one session and encodes its frames."""

from collections.abc import Callable, Sequence
from typing import ClassVar

from django.conf import settings

from scalable.api.core.json_limits import BULK
from scalable.api.sessions.base import Session, SubscriptionSession
from scalable.api.sessions.controller import ControllerSession
from scalable.api.sessions.queue.session import QueueSession, default_ack_timeout_ms
from scalable.api.sessions.stream.session import StreamSession
from scalable.api.sessions.transactions import ReservationSession, TransactionSession
from scalable.api.ws.core.consumer import SERVICE_RESTART, DataSocket
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, ExpiringFrame, SendQueue
from scalable.domain.access import Permission
from scalable.domain.errors import ScalableError
from scalable.node.runtime import node
from scalable.wire.frames import (
    ConsumeClientFrame,
    ControllerClientFrame,
    Delivery,
    Frame,
    Hello,
    HoldsClientFrame,
    QueueClientFrame,
    QueueDelivery,
    TransactionClientFrame,
    decoder,
    encode_delivery,
    encode_queue_delivery,
)

GOING_AWAY = 1001
MAX_ADDRESS_LENGTH = 255


class SessionSocket(DataSocket):
    """Passes the client's frames to a session, and is that session's sink."""

    session: Session | None = None

    def make_session(self) -> Session:
        raise NotImplementedError

    def welcome_fields(self) -> dict[str, object]:
        return {}

    async def opened(self, hello: Hello) -> None:
        self.session = self.make_session()
        try:
            await self.session.open(hello)
        except ScalableError as error:
            self.session.fail(error)
        else:
            self.welcome(**self.welcome_fields())

    async def frame_received(self, frame: Frame) -> None:
        if self.session is not None:
            await self.session.receive(frame)

    async def closed(self) -> None:
        if self.session is not None:
            await self.session.release()

    @property
    def is_ended(self) -> bool:
        return self.send_queue.close_request is not None

    @property
    def has_capacity(self) -> bool:
        return self.send_queue.has_capacity

    async def wait_until_ready(self) -> None:
        await self.send_queue.wait_until_ready()

    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        self.send_queue.put(encode_delivery(*deliveries), force=True)

    def deliver_claims(
        self, deliveries: Sequence[QueueDelivery], deadline: float, on_late: Callable[[], None]
    ) -> None:
        frame = ExpiringFrame(encode_queue_delivery(*deliveries), deadline, on_late)
        self.send_queue.put(frame, force=True)


class TransactionSocket(SessionSocket):
    """Begins and ends transactions without the cost of an HTTP request."""

    permission = Permission.TRANSACT
    frames = decoder(TransactionClientFrame)
    joins_with_hello = False

    def parse_path(self) -> None:
        """Do nothing, because the path has no parameters."""

    def make_session(self) -> Session:
        return TransactionSession(self, self.subject)


class SubscriptionSocket(SessionSocket):
    """Base of the endpoints whose path names a subscription."""

    permission = Permission.CONSUME
    session_class: ClassVar[type[SubscriptionSession]]

    def make_session(self) -> Session:
        subscription_name = self.scope["url_route"]["kwargs"]["subscription"]
        session = self.session_class(self, self.subject, self.topic, subscription_name)
        session.address = self.client_address
        return session

    @property
    def client_address(self) -> str:
        """The client's IP address. Behind a proxy, it comes from a header."""
        host, _ = self.scope.get("client") or ("", 0)
        return str(host)[:MAX_ADDRESS_LENGTH]

    def welcome_fields(self) -> dict[str, object]:
        if not isinstance(self.session, StreamSession | QueueSession | ReservationSession):
            return {}
        subscription = self.session.subscription
        return {"incarnation": subscription.incarnation, "subscription_id": subscription.subscription_id}


class ControllerSocket(SubscriptionSocket):
    """A consumer's connection to the topic's leader."""

    frames = decoder(ControllerClientFrame)
    frame_limit = BULK
    joins_with_hello = False
    session_class = ControllerSession


class ReservationSocket(SubscriptionSocket):
    """Takes the transactional acknowledgements of a stream or queue consumer."""

    frames = decoder(HoldsClientFrame)
    session_class = ReservationSession
    is_follow_up = True


class ConsumeSocket(SubscriptionSocket):
    """The data connection of one stream or checkpoint consumer."""

    frames = decoder(ConsumeClientFrame)
    session_class: ClassVar[type[SubscriptionSession]] = StreamSession
    is_follow_up = True

    async def opened(self, hello: Hello) -> None:
        await super().opened(hello)

        session = self.session
        assert isinstance(session, StreamSession | QueueSession)
        if not hello.follows_pauses and not self.is_ended and not session.is_released:
            # The client's permits do not show its limit, because it keeps its messages when it reconnects.
            node.paused.track_prefetch(
                session,
                session.subscription.subscription_id,
                lambda: session.count_attached_segments() * settings.SCALABLE_CONSUME_MAX_PERMITS,
            )

    def make_send_queue(self) -> SendQueue:
        return SendQueue(max_frames=64, headroom=HEADROOM_FRAMES)

    def welcome_fields(self) -> dict[str, object]:
        return {**super().welcome_fields(), "permits": settings.SCALABLE_CONSUME_MAX_PERMITS}


class QueueSocket(ConsumeSocket):
    """The data connection of one queue consumer."""

    frames = decoder(QueueClientFrame)
    session_class = QueueSession
    is_follow_up = False

    def welcome_fields(self) -> dict[str, object]:
        assert isinstance(self.session, QueueSession)
        return {
            **super().welcome_fields(),
            "ack_timeout_ms": default_ack_timeout_ms(),
            "max_attached": self.session.max_attached,
            "drained_segments": self.session.drained_at_start,
        }

    async def disconnect(self, code: int) -> None:
        if isinstance(self.session, QueueSession):
            self.session.counts_on_release = code not in {GOING_AWAY, SERVICE_RESTART}
        self.end()  # Take no more turns.
        await super().disconnect(code)
