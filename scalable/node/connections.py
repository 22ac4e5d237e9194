"""The open WebSockets of this node."""

import asyncio
import logging
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from typing import Protocol

from django.conf import settings
from django.db import Error

from scalable.domain.access import Permission, Scope, Subject, find_username
from scalable.domain.errors import ScalableError, SubscriptionForbidden, Unauthenticated
from scalable.metadata import presence
from scalable.metadata.access import AccessRules, LoginState, find_valid_logins
from scalable.metadata.presence import ConnectionRecord
from scalable.metadata.subscriptions import SubscriptionPath, read_roles
from scalable.node import callers, fairness
from scalable.node.coalescing import WriteBatcher
from scalable.node.executor import Call
from scalable.node.limits import ConnectionCounts, SegmentConnection
from scalable.node.notifier import access_key, notifier
from scalable.services.access import authorization, identity
from scalable.services.access.authorization import rules
from scalable.services.access.provider import WAIT_SECONDS, provider
from scalable.services.subscriptions.roles import may_use

logger = logging.getLogger(__name__)


# Authorization
#
# Permissions are rechecked whenever the ACLs change. Console logins are polled with a single query.

CHECKS_PER_YIELD = 500


@dataclass(frozen=True, slots=True)
class Login:
    """A console login. `auth_hash` changes when the user's password changes."""

    key: str
    user_id: str
    auth_hash: str


@dataclass(frozen=True, slots=True)
class Credentials:
    """A client's identity and the permission its socket needs. `login` is None for a token.

    A consumer names its `subscription`, and is evicted if the subscription is taken from its role.
    """

    subject: Subject
    permission: Permission
    scope: Scope
    login: Login | None = None
    subscription: str = ""


class Connection(Protocol):
    """An open socket, or a producer on a shared one."""

    def evict(self, error: ScalableError) -> None:
        """Close the socket immediately with this error."""

    async def wait_closed(self) -> None:
        """Wait until the socket has released its resources."""


class ConnectionRegistry:
    """The open sockets of this node."""

    def __init__(self) -> None:
        self._connections: dict[Connection, Credentials] = {}
        self._checked: AccessRules | None = None
        self.counts = ConnectionCounts()

    def __len__(self) -> int:
        return len(self._connections)

    def admit(
        self,
        connection: Connection,
        credentials: Credentials,
        *,
        is_follow_up: bool = False,
        reader: SegmentConnection | None = None,
    ) -> None:
        """Authorize and register a socket. Raises Unauthenticated, Forbidden or TooManyRequests.

        A concurrent ACL change is not missed: it produces a new object, which makes `check` revisit all
        sockets.
        """
        _check(credentials, rules.latest)
        self._count(connection, credentials, is_follow_up=is_follow_up, reader=reader)
        self._connections[connection] = credentials

    def require_room(self, credentials: Credentials) -> None:
        """Raise TooManyRequests if `admit` would do so for a new client."""
        self._count(self, credentials, is_follow_up=False, reader=None)
        self.counts.remove(self)

    def _count(
        self, key: object, credentials: Credentials, *, is_follow_up: bool, reader: SegmentConnection | None
    ) -> None:
        subject = credentials.subject
        granted = None if subject.superuser or subject.system else rules.latest.grants_of(subject)
        self.counts.add(
            key, subject.role, credentials.scope, granted=granted, is_follow_up=is_follow_up, reader=reader
        )

    def remove(self, connection: Connection) -> None:
        self.counts.remove(connection)
        self._connections.pop(connection, None)

    async def evict_all(self, error: ScalableError) -> None:
        """Close every open socket and wait for its clean-up."""
        connections = tuple(self._connections)
        for connection in connections:
            connection.evict(error)
        for connection in connections:
            await connection.wait_closed()

    async def run(self, call: Call) -> None:
        """Recheck the sockets periodically and after each access change, until cancelled."""
        with notifier.watch(access_key()) as watch:
            while True:
                await self.check(call)
                await watch.wait(settings.SCALABLE_ACCESS_RESYNC_SECONDS / 2)

    async def check(self, call: Call) -> None:
        """Evict the sockets whose token, permission or login is no longer valid."""
        known = await call(rules.refresh)
        if known is not self._checked:
            await self._check_rules(known)
            await self._check_subscriptions(known, call)
            self._checked = known
        logins = {
            connection: credentials.login
            for connection, credentials in self._connections.items()
            if credentials.login
        }
        if logins:
            users = {login.key: login.user_id for login in logins.values()}
            alive = await call(find_valid_logins, users)
            for connection, login in logins.items():
                self._check_login(connection, login, alive.get(login.key))

    async def _check_rules(self, known: AccessRules) -> None:
        for number, (connection, credentials) in enumerate(tuple(self._connections.items()), start=1):
            try:
                _check(credentials, known)
            except ScalableError as error:
                self._evict(connection, error)
            if number % CHECKS_PER_YIELD == 0:
                await asyncio.sleep(0)

    async def _check_subscriptions(self, known: AccessRules, call: Call) -> None:
        paths = {
            connection: SubscriptionPath._make((*astuple(credentials.scope), credentials.subscription))
            for connection, credentials in self._connections.items()
            if credentials.subscription and not credentials.subject.superuser
        }
        found = await call(read_roles, set(paths.values())) if paths else {}
        for connection, path in paths.items():
            credentials, roles = self._connections.get(connection), found.get(path)
            if credentials and roles and not may_use(credentials.subject, credentials.scope, roles, known):
                role = credentials.subject.role
                self._evict(connection, SubscriptionForbidden(role=role, subscription=path.subscription))

    def _check_login(self, connection: Connection, login: Login, state: LoginState | None) -> None:
        credentials = self._connections.get(connection)
        if credentials is None:
            return
        subject = credentials.subject
        if state is None or state.auth_hash != login.auth_hash:
            self._evict(connection, Unauthenticated(problem="the login session has ended"))
        elif state.role != subject.role or (state.superuser != subject.superuser and not subject.mappings):
            self._evict(
                connection, Unauthenticated(problem="the user's name or superuser status has changed")
            )

    def _evict(self, connection: Connection, error: ScalableError) -> None:
        logger.info("Evicting a WebSocket client: %s", error.reason)
        connection.evict(error)


async def identify(*, call: Call, token: str | None = None, certificate: bytes | None = None) -> Subject:
    """Return the subject of a token, or else of a DER certificate that the TLS handshake verified.

    `ConnectionRegistry.admit` checks for revocation. Raises Unauthenticated or ProviderUnavailable.
    """
    if token is not None:
        if identity.needs_provider_keys(token):
            await refresh_provider_keys()
        claims = identity.read_token(token)
    elif certificate is not None:
        claims = identity.read_certificate(certificate)
    else:
        raise Unauthenticated(problem="no credentials were provided")
    return (
        await call(authorization.build_subject, claims)
        if claims.names
        else authorization.build_subject(claims)
    )


async def refresh_provider_keys() -> None:
    """Wait for the next download of the identity provider's keys, without holding a thread."""
    with suppress(TimeoutError):  # The download logs its failure, and the old keys stay in use.
        async with asyncio.timeout(WAIT_SECONDS):
            await asyncio.wrap_future(provider.refresh())


async def load_rules(credentials: Credentials, call: Call) -> None:
    """Load the ACL cache, and make the subject the caller of this task.

    The cache is refreshed before a denial, in case the permission was just granted.
    """
    subject, permission = credentials.subject, credentials.permission
    fairness.bind(callers.of(subject))
    depends = authorization.needs_rules(subject, permission)
    if rules.fresh is None and (subject.token_id or depends or find_username(subject.role)):
        await call(rules.current)
    elif depends and not authorization.has_permission(
        subject=subject, permission=permission, scope=credentials.scope, known=rules.latest
    ):
        await call(rules.refresh)
    fairness.bind(callers.of(subject))


def _check(credentials: Credentials, known: AccessRules) -> None:
    authorization.check_revoked(subject=credentials.subject, known=known)
    authorization.require(
        subject=credentials.subject, permission=credentials.permission, scope=credentials.scope, known=known
    )


connection_registry = ConnectionRegistry()


# Presence
#
# The database lists this node's clients, so that every node can see them.

PRESENCE_RECONCILE_SECONDS = 5.0


class PresenceTracker:
    """Writes when a client connects or disconnects, and while a consumer is at its limit of entries.

    A failed write does not affect the client. `reconcile` makes up for it.
    """

    def __init__(self, node_id: uuid.UUID, call: Call) -> None:
        self._node_id, self._call = node_id, call
        self._connections: dict[object, ConnectionRecord] = {}
        self._limit_checks: dict[uuid.UUID, Callable[[], bool]] = {}
        self._has_recorded_limits = False
        self._inserts, self._deletes = WriteBatcher(self._insert_all), WriteBatcher(self._delete_all)

    async def add(
        self,
        socket: object,
        *,
        name: str,
        incarnation: int,
        subscription_id: int | None = None,
        client_version: str = "",
        address: str = "",
        reader_group: str = "",
        segment_ids: Sequence[int] = (),
        is_key_shared: bool = False,
        is_at_entry_limit: Callable[[], bool] | None = None,
    ) -> None:
        """Record a producer, or a consumer if `subscription_id` is set."""
        record = ConnectionRecord(
            uuid.uuid4(),
            incarnation,
            subscription_id,
            name,
            round(time.time() * 1_000),
            client_version,
            address,
            reader_group,
            list(segment_ids),
            is_key_shared,
        )

        self._connections[socket] = record
        if is_at_entry_limit:
            self._limit_checks[record.id] = is_at_entry_limit

        try:
            await self._inserts.write((incarnation, subscription_id), record)
        except (Error, ScalableError) as error:
            logger.info("Could not record the connection of %s yet: %s", name, error)

    async def remove(self, socket: object) -> None:
        """Delete the socket's record, if it has one."""
        record = self._connections.pop(socket, None)
        if record is None:
            return

        self._limit_checks.pop(record.id, None)
        try:
            await self._deletes.write(record.incarnation, record.id)
        except (Error, ScalableError) as error:
            logger.info("Could not record the disconnect of %s yet: %s", record.name, error)

    async def _insert_all(self, _: object, records: Sequence[ConnectionRecord]) -> Sequence[None]:
        await self._call(presence.insert, self._node_id, records)
        return [None] * len(records)

    async def _delete_all(self, _: object, connection_ids: Sequence[uuid.UUID]) -> Sequence[None]:
        await self._call(presence.delete, connection_ids)
        return [None] * len(connection_ids)

    async def reconcile(self) -> None:
        """Repair the rows after a failed write, a database restore or a long pause of this node."""
        # Read the rows first. A connection is in memory before it has a row, so a new one never looks closed.
        stored = await self._call(presence.list_connection_ids, self._node_id)
        if closed := stored - {record.id for record in self._connections.values()}:
            await self._call(presence.delete, closed)
        if missing := [record for record in self._connections.values() if record.id not in stored]:
            await self._call(presence.insert, self._node_id, missing)
        await self._record_limits()

    async def _record_limits(self) -> None:
        reached = [key for key, is_reached in self._limit_checks.items() if is_reached()]
        self._has_recorded_limits |= bool(reached)  # A write that fails may still be stored.
        if self._has_recorded_limits:
            await self._call(presence.write_at_entry_limit, self._node_id, reached)
            self._has_recorded_limits = bool(reached)
