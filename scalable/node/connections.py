"""The open connections of this node: whether each may stay, and their presence in the database.

A connection can outlive the permission with which it was opened. `ConnectionRegistry` therefore keeps each
connection's credentials, checks them again whenever the access rules change, and *evicts* those that fail.

`PresenceTracker` writes a row for each producer and queue consumer, so that any node can list them.
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from typing import Protocol

from cachetools import LRUCache
from django.conf import settings
from django.db import Error

from scalable.domain.access import Permission, Scope, Subject, find_username
from scalable.domain.errors import ConsumerDisconnected, ScalableError, SubscriptionForbidden, Unauthenticated
from scalable.metadata import presence
from scalable.metadata.access import AccessRules, LoginState, find_valid_logins
from scalable.metadata.presence import ConnectionRecord
from scalable.metadata.subscriptions import SubscriptionPath, read_roles
from scalable.node import callers, fairness
from scalable.node.coalescing import WriteBatcher
from scalable.node.executor import Call
from scalable.node.limits import ConnectionCounts, SegmentConnection
from scalable.node.notifier import access_key, evictions_key, notifier
from scalable.services.access import authorization, grants, identity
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
        self._checked_rules: AccessRules | None = None
        """The rules against which all connections have been checked."""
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
        access_rules = await call(rules.refresh)
        if access_rules is not self._checked_rules:
            await self._check_rules(access_rules)
            await self._check_subscriptions(access_rules, call)
            self._checked_rules = access_rules

        logins = {
            connection: credentials.login
            for connection, credentials in self._connections.items()
            if credentials.login
        }
        if logins:
            user_ids = {login.key: login.user_id for login in logins.values()}
            valid_logins = await call(find_valid_logins, user_ids)
            for connection, login in logins.items():
                self._check_login(connection, login, valid_logins.get(login.key))

        if access_rules.has_ended_grants:
            await call(grants.remove_ended)

    async def _check_rules(self, access_rules: AccessRules) -> None:
        connections = tuple(self._connections.items())
        for number, (connection, credentials) in enumerate(connections, start=1):
            try:
                _check(credentials, access_rules)
            except ScalableError as error:
                self._evict(connection, error)

            if number % CHECKS_PER_YIELD == 0:
                await asyncio.sleep(0)

    async def _check_subscriptions(self, access_rules: AccessRules, call: Call) -> None:
        """Evict the consumers whose role may no longer use their subscription."""
        paths = {
            connection: SubscriptionPath._make((*astuple(credentials.scope), credentials.subscription))
            for connection, credentials in self._connections.items()
            if credentials.subscription and not credentials.subject.superuser
        }
        if not paths:
            return

        roles_by_path = await call(read_roles, set(paths.values()))
        for connection, path in paths.items():
            credentials = self._connections.get(connection)  # It may have closed during the query.
            roles = roles_by_path.get(path)
            if not credentials or roles is None:
                continue

            if not may_use(credentials.subject, credentials.scope, roles, access_rules):
                role = credentials.subject.role
                self._evict(connection, SubscriptionForbidden(role=role, subscription=path.subscription))

    def _check_login(self, connection: Connection, login: Login, state: LoginState | None) -> None:
        credentials = self._connections.get(connection)
        if credentials is None:
            return

        if state is None or state.auth_hash != login.auth_hash:
            self._evict(connection, Unauthenticated(problem="the login session has ended"))
            return

        subject = credentials.subject
        has_superuser_changed = state.superuser != subject.superuser and not subject.mappings
        if state.role != subject.role or has_superuser_changed:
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

    if claims.names:  # Mapping names from another system to a role can need the database.
        return await call(authorization.build_subject, claims)
    return authorization.build_subject(claims)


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

    needs_rules = authorization.needs_rules(subject, permission)
    if rules.fresh is None and (subject.token_id or needs_rules or find_username(subject.role)):
        await call(rules.current)
    elif needs_rules and not authorization.has_permission(
        subject=subject, permission=permission, scope=credentials.scope, known=rules.latest
    ):
        await call(rules.refresh)

    fairness.bind(callers.of(subject))  # The allocation follows from the rules, which may have changed.


def _check(credentials: Credentials, access_rules: AccessRules) -> None:
    authorization.check_revoked(subject=credentials.subject, known=access_rules)
    authorization.require(
        subject=credentials.subject,
        permission=credentials.permission,
        scope=credentials.scope,
        known=access_rules,
    )


connection_registry = ConnectionRegistry()


# Presence
#
# The database lists this node's clients, so that every node can see them.

PRESENCE_RECONCILE_SECONDS = 5.0
MAX_RECENT_NAMES = 1_000


class PresenceTracker:
    """Writes when a client connects or disconnects, and while a consumer is at its limit of entries.

    A failed write does not affect the client. `reconcile` makes up for it.
    """

    def __init__(self, node_id: uuid.UUID, call: Call) -> None:
        self._node_id = node_id
        self._call = call

        self._connections: dict[Connection, ConnectionRecord] = {}
        self._last_times_ms: LRUCache[tuple[int | None, str], int] = LRUCache(MAX_RECENT_NAMES)
        """When a queue consumer last connected, by subscription id and name."""
        self._inserts = WriteBatcher(self._insert_all)
        self._deletes = WriteBatcher(self._delete_all)

        self._limit_checks: dict[uuid.UUID, Callable[[], bool]] = {}
        """Tells for a connection id whether the consumer is at its limit of entries."""
        self._has_recorded_limits = False
        """Whether any row may say so, and would therefore have to be cleared."""

    async def add(
        self,
        socket: Connection,
        *,
        name: str,
        incarnation: int,
        subscription_id: int | None = None,
        client_version: str = "",
        address: str = "",
        role: str = "",
        client_id: str = "",
        reader_group: str = "",
        segment_ids: Sequence[int] = (),
        is_key_shared: bool = False,
        is_at_entry_limit: Callable[[], bool] | None = None,
    ) -> None:
        """Record a producer, or a consumer if `subscription_id` is set."""
        connected_at_ms = round(time.time() * 1_000)
        if client_id:  # An operator names a consumer by this time, and namesakes often start together.
            connected_at_ms = max(connected_at_ms, self._last_times_ms.get((subscription_id, name), 0) + 1)
            self._last_times_ms[subscription_id, name] = connected_at_ms

        record = ConnectionRecord(
            uuid.uuid4(),
            incarnation,
            subscription_id,
            name,
            connected_at_ms,
            client_version,
            address,
            reader_group,
            list(segment_ids),
            is_key_shared,
            role,
            client_id,
        )

        self._connections[socket] = record
        if is_at_entry_limit:
            self._limit_checks[record.id] = is_at_entry_limit

        try:
            await self._inserts.write((incarnation, subscription_id), record)
        except (Error, ScalableError) as error:
            logger.info("Could not record the connection of %s yet: %s", name, error)

    async def remove(self, socket: Connection) -> None:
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

    async def run(self) -> None:
        """Reconcile periodically and after an operator has disconnected a consumer, until cancelled."""
        with notifier.watch(evictions_key()) as watch:
            while True:
                await self.reconcile()
                await watch.wait(PRESENCE_RECONCILE_SECONDS)

    async def reconcile(self) -> None:
        """Close the evicted connections, and repair the rows after a failed write, a restore or a pause."""
        # Read the rows first. A connection is in memory before it has a row, so a new one never looks closed.
        evictions = await self._call(presence.read_evictions, self._node_id)
        stored_ids = evictions.keys()

        for socket, record in list(self._connections.items()):
            if evictions.get(record.id):
                socket.evict(ConsumerDisconnected(consumer=record.name))

        open_ids = {record.id for record in self._connections.values()}
        if closed_ids := stored_ids - open_ids:
            await self._call(presence.delete, closed_ids)

        missing_records = [record for record in self._connections.values() if record.id not in stored_ids]
        if missing_records:
            await self._call(presence.insert, self._node_id, missing_records)

        await self._record_limits()

    async def _record_limits(self) -> None:
        limited_ids = [
            connection_id for connection_id, is_at_limit in self._limit_checks.items() if is_at_limit()
        ]
        if not limited_ids and not self._has_recorded_limits:
            return

        self._has_recorded_limits = True  # A write that fails may still be stored.
        await self._call(presence.write_at_entry_limit, self._node_id, limited_ids)
        self._has_recorded_limits = bool(limited_ids)
