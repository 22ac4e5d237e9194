"""Admin operations for permissions, tokens, users and the audit log."""

from collections.abc import Collection, Iterable
from typing import cast

from scalable.client.admin.http import (
    TENANT_ROOT,
    Json,
    RestClient,
    join_path,
    namespace_path,
    page_items,
    topic_path,
)
from scalable.client.credentials import mask
from scalable.domain.names import TopicName
from scalable.wire import rest
from scalable.wire.rest.access import Action

# Permissions, tokens and the audit log

Permissions = dict[str, list[Action]]

TOKEN_ROOT = "/admin/v2/tokens"
PERMISSIONS_PATH = "/admin/v2/permissions"
AUDIT_PATH = "/admin/v2/audit"


class AccessAdmin(RestClient):
    """Access control methods of `Admin`."""

    def get_identity(self) -> rest.Identity:
        """Return the caller's role and its permissions in each scope."""
        return cast("rest.Identity", self._object("GET", "/admin/v2/identity"))

    def search_grants(self, search: str = "", *, limit: int = 100, offset: int = 0) -> list[rest.RoleGrant]:
        """Return the grants in all tenants, ordered by role. Requires a superuser.

        Args:
            search: Filter by part of the role or the scope, ignoring case.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"search": search, "limit": limit, "offset": offset}
        return page_items(self._json("GET", "/admin/v2/grants", params=params), "grants")

    def list_temporary_grants(
        self, scope: str = "", *, search: str = "", limit: int = 100, offset: int = 0
    ) -> list[rest.TemporaryGrant]:
        """Return the grants that have an end. The other lists of grants leave them out.

        Args:
            scope: A tenant, namespace or topic, or `/`. A topic also has the inherited grants. By default,
                return the caller's own grants, and those on the scopes that it administers.
            search: Filter by part of the role or the scope, ignoring case.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"scope": scope, "search": search, "limit": limit, "offset": offset}
        return page_items(self._json("GET", "/admin/v2/temporary-grants", params=params), "grants")

    def get_installation_permissions(self) -> Permissions:
        """Return the actions granted on the installation, by role. Requires a superuser."""
        return self._object("GET", PERMISSIONS_PATH)

    def grant_on_installation(
        self, role: str, actions: Collection[Action], *, ttl_seconds: int | None = None
    ) -> None:
        """Like `grant_on_tenant`, for the installation. Its only action is `metrics`. Needs a superuser."""
        self._call(
            "POST",
            f"{PERMISSIONS_PATH}/{join_path(role)}",
            params=_given(ttlSeconds=ttl_seconds),
            json=list(actions),
        )

    def revoke_on_installation(self, role: str, *, temporary: bool | None = None) -> None:
        """Remove a role's grant on the installation. Requires a superuser."""
        self._call("DELETE", f"{PERMISSIONS_PATH}/{join_path(role)}", params=_given(temporary=temporary))

    def get_tenant_permissions(self, tenant: str) -> Permissions:
        """Return the actions granted on a tenant, by role.

        Raises:
            TenantNotFound: The tenant does not exist.
        """
        return self._object("GET", _tenant_path(tenant))

    def grant_on_tenant(
        self, tenant: str, role: str, actions: Collection[Action], *, ttl_seconds: int | None = None
    ) -> None:
        """Grant actions on a tenant, replacing the role's previous grant.

        Args:
            tenant: The tenant name.
            role: A token's subject, or `user:NAME` for a user. It must not contain `*`.
            actions: The actions to allow.
            ttl_seconds: End the grant after this long. It then replaces only the role's previous temporary
                grant, and its standing grant stays.

        Raises:
            TenantNotFound: The tenant does not exist.
            TenantProtected: The tenant is built in and does not allow this change.
            AccessQuotaExceeded: The limit on grants has been reached.
            PermissionTemporary: The caller's own permission ends earlier than this grant would.
        """
        self._call(
            "POST", _tenant_path(tenant, role), params=_given(ttlSeconds=ttl_seconds), json=list(actions)
        )

    def revoke_on_tenant(self, tenant: str, role: str, *, temporary: bool | None = None) -> None:
        """Remove a role's standing and temporary grants on a tenant.

        Args:
            tenant: The tenant name.
            role: The role.
            temporary: True removes only the temporary grant, and False only the standing one.

        Raises:
            TenantNotFound: The tenant does not exist.
        """
        self._call("DELETE", _tenant_path(tenant, role), params=_given(temporary=temporary))

    def get_namespace_permissions(self, namespace: str) -> Permissions:
        """Return the actions granted on a namespace, by role."""
        return self._object("GET", namespace_path(namespace, "permissions"))

    def grant_on_namespace(
        self, namespace: str, role: str, actions: Collection[Action], *, ttl_seconds: int | None = None
    ) -> None:
        """Like `grant_on_tenant`, for the namespace `tenant/namespace`."""
        self._call(
            "POST",
            namespace_path(namespace, "permissions", role),
            params=_given(ttlSeconds=ttl_seconds),
            json=list(actions),
        )

    def revoke_on_namespace(self, namespace: str, role: str, *, temporary: bool | None = None) -> None:
        """Remove a role's grant on a namespace."""
        self._call(
            "DELETE", namespace_path(namespace, "permissions", role), params=_given(temporary=temporary)
        )

    def get_topic_permissions(self, topic: TopicName | str, *, inherited: bool = True) -> Permissions:
        """Return the actions granted on a topic, by role.

        Args:
            topic: The topic name.
            inherited: Whether to include the grants on the topic's namespace and tenant.
        """
        return self._object("GET", topic_path(topic, "permissions"), params={"inherited": inherited})

    def grant_on_topic(
        self,
        topic: TopicName | str,
        role: str,
        actions: Collection[Action],
        *,
        ttl_seconds: int | None = None,
    ) -> None:
        """Like `grant_on_tenant`, for a topic. Its namespace must exist, but the topic need not."""
        self._call(
            "POST",
            topic_path(topic, "permissions", role),
            params=_given(ttlSeconds=ttl_seconds),
            json=list(actions),
        )

    def revoke_on_topic(self, topic: TopicName | str, role: str, *, temporary: bool | None = None) -> None:
        """Remove a role's grant on a topic. Inherited grants remain."""
        self._call("DELETE", topic_path(topic, "permissions", role), params=_given(temporary=temporary))

    def list_grant_uses(
        self, scope: str, role: str, *, keep: Iterable[Action] = (), limit: int = 100, offset: int = 0
    ) -> rest.GrantUsePage:
        """Return the writers and subscriptions that would stop if a grant were revoked or reduced.

        Args:
            scope: The grant's `tenant`, `tenant/namespace` or `tenant/namespace/topic`.
            role: The grant's role.
            keep: The permissions that the grant would keep.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"scope": scope, "role": role, "keep": ",".join(keep), "limit": limit, "offset": offset}
        return cast("rest.GrantUsePage", self._object("GET", "/admin/v2/scalable-grant-uses", params=params))

    def mint_token(self, role: str, *, ttl_seconds: float | None = None) -> rest.IssuedToken:
        """Create a token. Unlike other writes, this is not retried if the response is lost.

        Args:
            role: The role that the token authenticates as.
            ttl_seconds: How long the token is valid. By default it never expires.

        Returns:
            An object with `id`, `token` and `expiresAtMs`.
        """
        return cast(
            "rest.IssuedToken",
            self._object("POST", TOKEN_ROOT, json={"role": role, "ttlSeconds": ttl_seconds}),
        )

    def list_tokens(
        self,
        search: str = "",
        *,
        status: rest.TokenStatus | None = None,
        sort: rest.TokenSort | None = None,
        descending: bool = False,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.TokenInfo]:
        """Return the metadata of minted tokens.

        Args:
            search: Filter by part of the role, the id or the creator, ignoring case.
            status: Return only `active`, `expired` or `revoked` tokens.
            sort: `created`, `role`, `expires` or `lastUsed`. By default the newest token comes first.
            descending: Whether to reverse the order of `sort`.
            limit: The page size.
            offset: The number of results to skip.
        """
        options = {"search": search, "status": status, "sort": sort, "descending": descending}
        params: Json = {name: value for name, value in options.items() if value}
        return page_items(
            self._json("GET", TOKEN_ROOT, params={**params, "limit": limit, "offset": offset}), "tokens"
        )

    def preview_token_revocation(
        self, token_id: str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.TokenInfo]:
        """Return the valid tokens that would be revoked with this one, most recently used first.

        Args:
            token_id: The `id` of the token.
            limit: The page size.
            offset: The number of results to skip.
        """
        path = f"{TOKEN_ROOT}/{join_path(token_id)}/endingTokens"
        return page_items(self._json("GET", path, params={"limit": limit, "offset": offset}), "tokens")

    def revoke_token(self, token_id: str, *, role: str | None = None, keep_issued: bool = False) -> None:
        """Revoke a token permanently, close its connections, and end its transactions and jobs.

        Args:
            token_id: The `id` of the token.
            role: The token's role. Required if the token was signed externally.
            keep_issued: Keep the tokens that were issued with this one. They inherit its issuer and
                mappings. By default they are revoked too.

        Raises:
            TokenNotFound: The token does not exist.
        """
        params: Json = {} if role is None else {"role": role}
        if keep_issued:
            params["keepIssued"] = "true"
        self._call("DELETE", f"{TOKEN_ROOT}/{join_path(token_id)}", params=params)

    def list_audit_events(
        self,
        *,
        actor: str = "",
        action: str = "",
        target: str = "",
        outcome: str = "",
        from_ms: int | None = None,
        to_ms: int | None = None,
        before_id: int | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.AuditEvent]:
        """Return audit events, newest first. Requires a superuser.

        Args:
            actor: Filter by actor.
            action: Filter by action.
            target: Filter by resource, including the resources below it.
            outcome: Filter by outcome.
            from_ms: The start of the period, as Unix time in milliseconds.
            to_ms: The end of the period, as Unix time in milliseconds.
            before_id: Include only entries older than the one with this id.
            limit: The page size.
            offset: The number of results to skip.
        """
        filters = {
            "actor": actor,
            "action": action,
            "target": target,
            "outcome": outcome,
            "fromMs": from_ms,
            "toMs": to_ms,
            "beforeId": before_id,
        }
        params: Json = {name: value for name, value in filters.items() if value not in ("", None)}
        return page_items(
            self._json("GET", AUDIT_PATH, params={**params, "limit": limit, "offset": offset}), "events"
        )


def _tenant_path(tenant: str, *role: str) -> str:
    return f"{TENANT_ROOT}/{join_path(tenant, 'permissions', *role)}"


# Users who log in to the console

USER_ROOT = "/admin/v2/users"
MAPPINGS_PATH = "/admin/v2/roleMappings"


class UserAdmin(RestClient):
    """User methods of `Admin`. All but `change_password` require a superuser."""

    def list_users(self, search: str = "", *, limit: int = 100, offset: int = 0) -> list[rest.User]:
        """Return the console's users, ordered by name.

        Args:
            search: Filter by part of the username, ignoring case.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"search": search, "limit": limit, "offset": offset}
        return page_items(self._json("GET", USER_ROOT, params=params), "users")

    def create_user(self, username: str, password: str, *, superuser: bool = False) -> None:
        """Create a console user with the role `user:USERNAME`.

        Args:
            username: At most 150 letters, digits and the characters `@.+-_`.
            password: At least 12 characters.
            superuser: Whether the user has all permissions without grants.

        Raises:
            UserExists: The name is taken.
            WeakPassword: The password is too short or too common.
        """
        password = mask(password)
        self._call("PUT", _user_path(username), json={"password": password, "superuser": superuser})

    def update_user(
        self,
        username: str,
        *,
        password: str | None = None,
        superuser: bool | None = None,
        active: bool | None = None,
        keep_issued: bool = False,
    ) -> None:
        """Change a user. Omitted values are unchanged.

        Args:
            username: The user's name.
            password: A new password. Setting it logs the user out.
            superuser: Whether the user has all permissions without grants.
            active: Whether the user has access. False ends all logins and tokens, but keeps the grants.
            keep_issued: Keep the tokens that the user issued for other roles. By default, they are revoked
                when the user is deactivated or loses superuser status.

        Raises:
            UserNotFound: The user does not exist.
            UserProtected: The change would lock the caller out.
            WeakPassword: The password is too short or too common.
        """
        password = mask(password)
        changes = {"password": password, "superuser": superuser, "active": active, "keepIssued": keep_issued}
        self._call("POST", _user_path(username), json=changes)

    def preview_user_change(
        self,
        username: str,
        change: rest.UserChange,
        *,
        keep_issued: bool = False,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.TokenInfo]:
        """Return the valid tokens that a change of a user would revoke, most recently used first.

        Args:
            username: The user's name.
            change: `deactivate`, `demote` or `delete`.
            keep_issued: As in `update_user`.
            limit: The page size.
            offset: The number of results to skip.

        Raises:
            UserNotFound: The user does not exist.
        """
        params: Json = {"change": change, "keepIssued": keep_issued, "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{_user_path(username)}/endingTokens", params=params), "tokens")

    def delete_user(self, username: str) -> None:
        """Delete a user, and revoke the user's grants and tokens, and the tokens that the user issued.

        Raises:
            UserNotFound: The user does not exist.
            UserProtected: The user is the caller.
        """
        self._call("DELETE", _user_path(username))

    def change_password(self, current_password: str, new_password: str) -> None:
        """Change the caller's own password and log the user out. The caller's role must be `user:NAME`.

        Raises:
            WrongPassword: The current password is incorrect.
            WeakPassword: The new password is too short or too common.
            ExternalUser: The user logs in through the identity provider.
        """
        current_password, new_password = mask(current_password), mask(new_password)
        body = {"currentPassword": current_password, "newPassword": new_password}
        self._call("POST", "/admin/v2/identity/password", json=body)

    def list_role_mappings(
        self, search: str = "", *, limit: int = 100, offset: int = 0
    ) -> list[rest.RoleMapping]:
        """Return the role mappings, ordered by kind and name.

        Args:
            search: Filter by part of the name or the role, ignoring case.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"search": search, "limit": limit, "offset": offset}
        return page_items(self._json("GET", MAPPINGS_PATH, params=params), "mappings")

    def set_role_mapping(self, kind: rest.MappingKind, name: str, role: str) -> None:
        """Give a role to the callers that have an external name, replacing its previous role.

        Args:
            kind: `group`, `certificate` or `token`.
            name: A group at the identity provider, a certificate's subject such as `CN=orders,O=Acme`, or the
                role claim of a token from your own issuer.
            role: Any role that does not begin with `user:` or `topic:`.

        Raises:
            AccessQuotaExceeded: The limit on mappings has been reached.
        """
        self._call("PUT", MAPPINGS_PATH, json={"kind": kind, "name": name, "role": role})

    def preview_mapping_change(
        self, kind: rest.MappingKind, name: str, role: str = "", *, limit: int = 100, offset: int = 0
    ) -> list[rest.TokenInfo]:
        """Return the valid tokens that a change of a mapping would revoke, most recently used first.

        Args:
            kind: `group`, `certificate` or `token`.
            name: The mapped name.
            role: The role that the name would get. Omit it to preview the mapping's removal.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"kind": kind, "name": name, "role": role, "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{MAPPINGS_PATH}/endingTokens", params=params), "tokens")

    def remove_role_mapping(self, kind: rest.MappingKind, name: str) -> None:
        """Remove a mapping and close the connections that got a role through it.

        Raises:
            MappingNotFound: The name is not mapped.
        """
        self._call("DELETE", MAPPINGS_PATH, params={"kind": kind, "name": name})


def _user_path(username: str) -> str:
    return f"{USER_ROOT}/{join_path(username)}"


def _given(**parameters: object) -> Json:
    return {name: value for name, value in parameters.items() if value is not None}
