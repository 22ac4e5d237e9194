"""Reach a topic's leader: directly if possible, or else through a node that relays the connection.

A consumer first connects to its own address. A node that is not the leader *redirects* the consumer, whose
next attempt goes to the leader's URL. If that fails, the consumer asks a node at its own address for a relay.
"""

import asyncio

from scalable.client.connection import Connection, logger, open_connection
from scalable.client.consumer.base import Membership
from scalable.client.consumer.stream.fetcher import CONNECT_SECONDS
from scalable.client.nodes import OPEN_TIMEOUT_SECONDS, ConnectionLost, ServiceAddress, describe_failure
from scalable.domain.errors import LeaderUnreachable, NotLeader, TooManyRequests


class LeaderRoute:
    """Opens a consumer's controller connections."""

    def __init__(self, own_address: ServiceAddress, membership: Membership) -> None:
        self._own_address = own_address
        self._membership = membership
        self.address = own_address
        """Where the latest connection was made."""

        self._redirect_url = ""
        self._connect_seconds = CONNECT_SECONDS
        self._failed_url = ""
        """The URL of a leader that could not be reached since the last registration."""
        self._failure = ""

    async def connect(self) -> Connection:
        """Connect to the leader after a redirect, and otherwise to the consumer's own address."""
        leader_url = self._redirect_url
        self._redirect_url = ""  # A redirect counts for one attempt, because that leader may fail.
        if not leader_url:
            return await self._open(self._own_address)

        try:
            return await self._open_directly(leader_url)
        except TooManyRequests:
            raise
        except Exception as error:  # Any server may answer at that URL. The relay repeats a true refusal.
            self._record_failure(leader_url, error)

        try:
            return await self._open(self._own_address, query="relay=true")
        except LeaderUnreachable as error:
            self._failure = f"{error.reason} {error.hint}"
            raise ConnectionLost(1006, self._failure) from error

    def follow(self, redirect: NotLeader) -> None:
        """Send the next attempt to the leader. Raise ConnectionLost if that leader has failed before."""
        self._redirect_url = redirect.url
        if redirect.url and redirect.url == self._failed_url:
            raise ConnectionLost(1006, self._failure) from redirect

    def reset(self) -> None:
        """Forget the failures, because the consumer has registered."""
        self._failed_url = ""
        self._connect_seconds = CONNECT_SECONDS

    async def _open_directly(self, leader_url: str) -> Connection:
        self._own_address.advertised(leader_url)  # Raises ValueError if the token is safer with the relay.

        is_configured = leader_url in self._own_address.urls
        has_time_limit = not is_configured and self._connect_seconds < OPEN_TIMEOUT_SECONDS
        async with asyncio.timeout(self._connect_seconds if has_time_limit else None):
            return await self._open(self._own_address.at(leader_url))

    def _record_failure(self, leader_url: str, error: Exception) -> None:
        problem = describe_failure(error).removeprefix(f"{leader_url}: ").rstrip(".")
        self._failed_url = leader_url
        self._failure = f"The leader of {self._membership.topic} is unreachable at {leader_url}: {problem}."
        logger.info("%s Asking %s for a relay.", self._failure, self._own_address.url)

        # The leader may only be slow, and the relay may fail too.
        self._connect_seconds = min(2 * self._connect_seconds, OPEN_TIMEOUT_SECONDS)

    async def _open(self, address: ServiceAddress, query: str = "") -> Connection:
        member = self._membership
        connection = await open_connection(
            address,
            "controller",
            member.topic,
            member.subscription,
            query=query,
            hello=member.hello(),
            history=member.history,
        )

        self.address = address
        return connection
