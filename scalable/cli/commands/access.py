"""Commands for tenants, permissions, tokens, users and role mappings."""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any, TextIO, get_args

import click

from scalable.cli.changes import MAX_SHOWN_EFFECTS, describe_failed_preview
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp, private_file, replace_private_file
from scalable.cli.params import (
    DURATION,
    INSTALLATION,
    SCOPE,
    TEXT_FILE,
    limit_option,
    yes_option,
)
from scalable.client import Admin
from scalable.client.admin.access import Permissions
from scalable.client.credentials import TokenFile, read_claims
from scalable.domain import units
from scalable.domain.errors import ScalableError, TokenNotFound, UnknownPath
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.tokens import TokenSort, TokenStatus, UserChange
from scalable.wire import rest
from scalable.wire.rest.access import Action

# The `tenants` commands

tenant_argument = click.argument("tenant")
roles_option = click.option(
    "-r", "--admin-role", "roles", multiple=True, help="Role that administers the tenant. Repeatable."
)


@click.group()
def tenants() -> None:
    """Manage tenants."""


@tenants.command("list")
@limit_option
@with_admin
def list_tenants(invocation: Invocation, admin: Admin, limit: int | None) -> None:
    """List the tenants that you can access."""
    invocation.output.names(
        fetch_all(lambda size, offset: admin.list_tenants(limit=size, offset=offset), limit)
    )


@tenants.command("get")
@tenant_argument
@with_admin
def get_tenant(invocation: Invocation, admin: Admin, tenant: str) -> None:
    """Show a tenant's admin roles."""
    invocation.output.document(admin.get_tenant(tenant))


@tenants.command("create")
@tenant_argument
@roles_option
@with_admin
def create_tenant(invocation: Invocation, admin: Admin, tenant: str, roles: tuple[str, ...]) -> None:
    """Create a tenant."""
    admin.create_tenant(tenant, admin_roles=roles)
    invocation.output.done(f"Created {tenant}", tenant=tenant)


@tenants.command("update")
@tenant_argument
@roles_option
@click.option("--no-admin-roles", "none", is_flag=True, help="Remove all admin roles.")
@with_admin
def update_tenant(
    invocation: Invocation, admin: Admin, tenant: str, roles: tuple[str, ...], none: bool
) -> None:
    """Replace a tenant's admin roles."""
    if bool(roles) == none:
        raise click.UsageError("Pass either --admin-role or --no-admin-roles.")
    admin.update_tenant(tenant, admin_roles=roles)
    invocation.output.done(f"Updated {tenant}", tenant=tenant)


@tenants.command("delete")
@tenant_argument
@yes_option
@with_admin
def delete_tenant(invocation: Invocation, admin: Admin, tenant: str, yes: bool) -> None:
    """Delete a tenant that has no namespaces."""
    if not yes:
        click.confirm(f"Delete {tenant}?", abort=True, err=True)
    admin.delete_tenant(tenant)
    invocation.output.done(f"Deleted {tenant}", tenant=tenant)


# The `permissions` commands

Scope = TopicName | NamespaceName | str
ACTIONS: tuple[Action, ...] = get_args(Action)
preview_grant_option = click.option(
    "--preview", is_flag=True, help="Only list the writers and subscriptions that would stop."
)
scope_argument = click.argument("scope", type=SCOPE)


@click.group()
def permissions() -> None:
    """Grant and revoke permissions.

    SCOPE is tenant, tenant/namespace or tenant/namespace/topic. For the metrics permission it is /, the
    installation. ROLE is a token's subject or user:NAME.
    """


@permissions.command()
@with_admin
def whoami(invocation: Invocation, admin: Admin) -> None:
    """Show your role and permissions."""
    invocation.output.document(admin.get_identity())


@permissions.command("find")
@click.option("--search", default="", help="Filter by part of the role or the scope.")
@limit_option
@with_admin
def find_permissions(invocation: Invocation, admin: Admin, search: str, limit: int | None) -> None:
    """Search the grants in all tenants (superusers only)."""
    rows = fetch_all(lambda size, offset: admin.search_grants(search, limit=size, offset=offset), limit)
    _print_grants(invocation, rows, ("role", "scope", "actions"), _fetch_temporary(admin, search=search))


@permissions.command("temporary")
@click.argument("scope", type=SCOPE, required=False)
@limit_option
@with_admin
def list_temporary(invocation: Invocation, admin: Admin, scope: Scope | None, limit: int | None) -> None:
    """List the grants that have an end.

    Without SCOPE, lists your own, and those on the scopes that you administer.
    """
    path = _to_path(scope or "")
    grants = fetch_all(
        lambda size, offset: admin.list_temporary_grants(path, limit=size, offset=offset), limit
    )
    if invocation.output.as_json:
        invocation.output.document(grants)
    else:
        _print_grants(invocation, [], ("role", "scope", "actions"), grants)


def _to_path(scope: Scope) -> str:
    return scope if isinstance(scope, str) else scope.path


def _fetch_temporary(admin: Admin, scope: Scope = "", *, search: str = "") -> list[rest.TemporaryGrant]:
    def fetch_page(size: int, offset: int) -> list[rest.TemporaryGrant]:
        return admin.list_temporary_grants(_to_path(scope), search=search, limit=size, offset=offset)

    try:
        return fetch_all(fetch_page, None)
    except UnknownPath:  # A server of version 0.9 has no such grants.
        return []


def _print_grants(
    invocation: Invocation,
    standing: Sequence[Mapping[str, Any]],
    columns: tuple[str, ...],
    temporary: Sequence[rest.TemporaryGrant],
) -> None:
    """JSON has only the standing grants, because a script that copies them would drop the ends."""
    empty = "No grants." if "scope" in columns else "No permissions."
    if invocation.output.as_json or not temporary:
        invocation.output.rows(standing, columns, empty=empty)
        return

    rows = [{**grant, "ends": "never"} for grant in standing]
    rows += [{**grant, "ends": format_timestamp(grant["endsAtMs"])} for grant in temporary]
    invocation.output.rows(sorted(rows, key=lambda row: row["role"]), (*columns, "ends"), empty=empty)


@permissions.command("list")
@scope_argument
@with_admin
def list_permissions(invocation: Invocation, admin: Admin, scope: Scope) -> None:
    """List the actions granted to each role.

    For a topic, this includes grants inherited from its namespace and tenant. JSON output leaves out the
    grants that have an end. For those, run `permissions temporary`.
    """
    granted = _granted(admin, scope)
    if invocation.output.as_json:
        invocation.output.document(granted)
        return

    rows = [{"role": role, "actions": actions} for role, actions in granted.items()]
    _print_grants(invocation, rows, ("role", "actions"), _fetch_temporary(admin, scope))


def _granted(admin: Admin, scope: Scope) -> Permissions:
    if isinstance(scope, TopicName):
        return admin.get_topic_permissions(scope)
    if isinstance(scope, NamespaceName):
        return admin.get_namespace_permissions(str(scope))
    if scope == INSTALLATION:
        return admin.get_installation_permissions()
    return admin.get_tenant_permissions(scope)


@permissions.command("grant")
@scope_argument
@click.argument("role")
@click.argument("actions", type=click.Choice(ACTIONS), nargs=-1, required=True)
@click.option("--for", "seconds", type=DURATION, help="End the grant after this long, such as 1h.")
@preview_grant_option
@yes_option
@with_admin
def grant_permissions(
    invocation: Invocation,
    admin: Admin,
    scope: Scope,
    role: str,
    actions: tuple[Action, ...],
    *,
    seconds: float | None,
    preview: bool,
    yes: bool,
) -> None:
    """Grant actions to a role.

    Replaces the role's previous grant on SCOPE and applies to everything within SCOPE. With --for, it
    replaces only the role's previous temporary grant, and its standing grant stays.
    """
    ttl_seconds = None if seconds is None else ceil(seconds)
    if ttl_seconds is None:
        _announce_lost_uses(invocation, admin, scope, role, keep=actions, ask=not yes, preview=preview)
    else:
        kept = ", ".join(_granted(admin, scope).get(role, ()))
        if kept:
            invocation.output.warn(f"{role} also has {kept} there without an end, and keeps that.")
        if preview:
            invocation.output.note("A temporary grant changes no standing grant.")
            return

    if isinstance(scope, TopicName):
        admin.grant_on_topic(scope, role, actions, ttl_seconds=ttl_seconds)
    elif isinstance(scope, NamespaceName):
        admin.grant_on_namespace(str(scope), role, actions, ttl_seconds=ttl_seconds)
    elif scope == INSTALLATION:
        admin.grant_on_installation(role, actions, ttl_seconds=ttl_seconds)
    else:
        admin.grant_on_tenant(scope, role, actions, ttl_seconds=ttl_seconds)

    message = f"Granted {', '.join(actions)} on {scope} to {role}"
    if ttl_seconds is not None:
        message += f" for {units.DURATION.format(ttl_seconds)}"
    invocation.output.done(message, scope=str(scope), role=role, actions=list(actions))


@permissions.command("revoke")
@scope_argument
@click.argument("role")
@click.option("--temporary/--standing", default=None, help="Revoke only this grant. By default, revoke both.")
@preview_grant_option
@yes_option
@with_admin
def revoke_permissions(
    invocation: Invocation,
    admin: Admin,
    scope: Scope,
    role: str,
    temporary: bool | None,
    preview: bool,
    yes: bool,
) -> None:
    """Revoke a role's grant on a scope.

    Grants on enclosing or nested scopes are not affected.
    """
    if not temporary:
        _announce_lost_uses(invocation, admin, scope, role, keep=(), ask=not yes, preview=preview)
    elif preview:
        invocation.output.note("What needs the temporary grant would stop now, instead of at its end.")
        return

    if isinstance(scope, TopicName):
        admin.revoke_on_topic(scope, role, temporary=temporary)
    elif isinstance(scope, NamespaceName):
        admin.revoke_on_namespace(str(scope), role, temporary=temporary)
    elif scope == INSTALLATION:
        admin.revoke_on_installation(role, temporary=temporary)
    else:
        admin.revoke_on_tenant(scope, role, temporary=temporary)
    invocation.output.done(f"Revoked the grant of {role} on {scope}", scope=str(scope), role=role)


MORE_USES = "More writers or subscriptions may stop than are listed."


def _announce_lost_uses(
    invocation: Invocation,
    admin: Admin,
    scope: Scope,
    role: str,
    *,
    keep: tuple[Action, ...],
    ask: bool,
    preview: bool,
) -> None:
    """Name what stops if a grant keeps only some permissions. With `preview`, end the command there."""
    if not (preview or ask):
        return
    if not (preview or sys.stdin.isatty()):  # A script that takes access away must not stop at a question.
        for warning in _describe_lost_uses(admin, scope, role, keep):
            invocation.output.warn(warning)
        return

    uses, is_complete = _fetch_lost_uses(admin, scope, role, keep, limit=None)
    if not is_complete:
        invocation.output.warn(MORE_USES)
    rows = [
        {**use, "last write": use["lastWriteAtMs"] and format_timestamp(use["lastWriteAtMs"])} for use in uses
    ]
    if preview or rows:
        columns = ("topic", "role", "subscription", "last write")
        invocation.output.rows(rows, columns, empty="No recorded writer and no subscription would stop.")
    if preview:
        click.get_current_context().exit()
    if rows or not is_complete:
        click.confirm("These writers and subscriptions will stop. Continue?", abort=True, err=True)


def _describe_lost_uses(admin: Admin, scope: Scope, role: str, keep: tuple[Action, ...]) -> list[str]:
    try:
        uses, is_complete = _fetch_lost_uses(admin, scope, role, keep, limit=MAX_SHOWN_EFFECTS + 1)
    except ScalableError as error:
        return describe_failed_preview(error)

    warnings = []
    for use in uses[:MAX_SHOWN_EFFECTS]:
        activity = f"consuming {use['subscription']} of" if use["subscription"] else "writing to"
        warnings.append(f"This stops {use['role']} from {activity} {use['topic']}.")
    return warnings if is_complete and len(uses) <= MAX_SHOWN_EFFECTS else [*warnings, MORE_USES]


def _fetch_lost_uses(
    admin: Admin, scope: Scope, role: str, keep: tuple[Action, ...], *, limit: int | None
) -> tuple[list[rest.GrantUse], bool]:
    """Also return whether the server could examine all writers and subscriptions."""
    is_complete = True

    def fetch_page(size: int, offset: int) -> list[rest.GrantUse]:
        nonlocal is_complete
        page = admin.list_grant_uses(_to_path(scope), role, keep=keep, limit=size, offset=offset)
        is_complete = page["complete"]
        return page["uses"]

    uses = [] if scope == INSTALLATION else fetch_all(fetch_page, limit)
    return uses, is_complete


# The `tokens` commands

TOKEN_COLUMNS = ("id", "role", "created by", "origin", "created", "last used", "expires", "revoked")
keep_issued_option = click.option(
    "--keep-issued", is_flag=True, help="Keep the tokens that it issued for others, instead of revoking them."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Only list the tokens that would be revoked.")


@click.group()
def tokens() -> None:
    """Manage service tokens (superusers only)."""


@tokens.command("issue")
@click.argument("role")
@click.option("--ttl", type=DURATION, help="Lifetime, such as 30d. By default the token does not expire.")
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@with_admin
def issue_token(invocation: Invocation, admin: Admin, role: str, ttl: float | None, path: str | None) -> None:
    """Issue a token for a role.

    The token cannot be retrieved later.
    """
    if path is None:
        _show(invocation, admin.mint_token(role, ttl_seconds=ttl))
        return

    with private_file(path) as file:
        issued = admin.mint_token(role, ttl_seconds=ttl)
        file.write(issued["token"] + "\n")
    invocation.output.done(
        f"Wrote token {issued['id']} for {role} to {path}", **_without_secret(issued), file=path
    )


def _without_secret(issued: rest.IssuedToken) -> dict[str, object]:
    return {key: value for key, value in issued.items() if key != "token"}


def _show(invocation: Invocation, issued: rest.IssuedToken) -> None:
    """Print only the token to stdout, so that a shell can capture it."""
    if invocation.output.as_json:
        invocation.output.document(issued)
        return

    invocation.output.document(issued["token"])
    invocation.output.note(f"Issued token {issued['id']} for {issued['role']}")


@tokens.command("list")
@click.option("--search", default="", help="Filter by part of the role, the id or the creator.")
@click.option("--status", type=click.Choice(get_args(TokenStatus)), help="Filter by status.")
@click.option("--sort", type=click.Choice(get_args(TokenSort)), help="By default the newest comes first.")
@click.option("--descending", is_flag=True, help="Reverse the order of --sort.")
@limit_option
@with_admin
def list_tokens(invocation: Invocation, admin: Admin, /, limit: int | None, **criteria: Any) -> None:
    """List issued tokens and their last use, without their secrets."""
    rows = fetch_all(lambda size, offset: admin.list_tokens(**criteria, limit=size, offset=offset), limit)
    invocation.output.rows([_row(token) for token in rows], TOKEN_COLUMNS, empty="No tokens.")


def _row(token: rest.TokenInfo) -> dict[str, Any]:
    origins = [token.get("issuer"), *token.get("issuerMappings", ())]
    return {
        **token,
        "created by": token["createdBy"],
        "origin": ", ".join(origin for origin in origins if origin),
        "created": format_timestamp(token["createdAtMs"]),
        "last used": format_timestamp(token["lastUsedAtMs"]),
        "expires": format_timestamp(token["expiresAtMs"]),
        "revoked": "with its user"
        if token.get("endedWithUser") and not token["revokedAtMs"]
        else format_timestamp(token["revokedAtMs"]),
    }


@tokens.command("rotate")
@click.argument("path", type=click.Path(exists=True, dir_okay=False), metavar="FILE")
@click.option("--ttl", type=DURATION, help="Lifetime, such as 30d. By default that of the old token.")
@click.option(
    "--keep-old", is_flag=True, help="Leave the old token valid, for applications that still have it."
)
@with_admin
def rotate_token(invocation: Invocation, admin: Admin, path: str, ttl: float | None, keep_old: bool) -> None:
    """Replace the token in a file and revoke the old one.

    Tokens that the old one issued remain valid, and inherit its issuer.
    """
    old_claims = _read_claims(path)
    role = str(old_claims["sub"])
    old_id = str(old_claims.get("jti", ""))
    if ttl is None and "exp" in old_claims:
        ttl = _find_lifetime_seconds(admin, old_id)

    issued = admin.mint_token(role, ttl_seconds=ttl)
    replace_private_file(path, issued["token"] + "\n")

    message = f"Rotated {path} to token {issued['id']} for {role}"
    if old_id and keep_old:
        message += f". The old token {old_id} is not revoked"
    elif old_id:
        with suppress(TokenNotFound):  # An external token's id may be too long to store.
            admin.revoke_token(old_id, role=role, keep_issued=True)
    invocation.output.done(message, **_without_secret(issued), file=path, oldId=old_id or None)


def _read_claims(path: str) -> dict[str, Any]:
    with suppress(OSError, UnicodeError):
        claims = read_claims(TokenFile(path)())
        if "sub" in claims:
            return claims
    raise click.UsageError(f"{path} does not contain a valid token.")


def _find_lifetime_seconds(admin: Admin, token_id: str) -> int:
    for token in admin.list_tokens(token_id):
        if token["id"] == token_id and (lifetime_seconds := token["ttlSeconds"]):
            return lifetime_seconds
    raise click.UsageError("The old token expires, but the server cannot tell its lifetime. Pass --ttl.")


@tokens.command("revoke")
@click.argument("token_id")
@click.option("--role", help="Role of an externally issued token. TOKEN_ID is then its jti claim.")
@keep_issued_option
@dry_run_option
@with_admin
def revoke_token(
    invocation: Invocation, admin: Admin, token_id: str, role: str | None, keep_issued: bool, dry_run: bool
) -> None:
    """Revoke a token and those issued with it, and end their work. First names the issued ones."""
    if keep_issued and dry_run:
        raise click.UsageError("With --keep-issued, no other token is revoked. Leave out --dry-run.")

    if not keep_issued:
        try:
            preview = partial(admin.preview_token_revocation, token_id)
            _announce_ending(invocation, preview, ask=False, dry_run=dry_run)
        except ScalableError:
            if dry_run:  # Otherwise, a failed preview must not keep a leaked token alive.
                raise

    admin.revoke_token(token_id, role=role, keep_issued=keep_issued)
    invocation.output.done(f"Revoked {token_id}", id=token_id)


def _announce_ending(
    invocation: Invocation, preview: Callable[..., list[rest.TokenInfo]], *, ask: bool, dry_run: bool
) -> None:
    """Name the tokens that a command is about to revoke. With `dry_run`, end the command there."""
    ending_tokens = fetch_all(lambda size, offset: preview(limit=size, offset=offset), None)

    rows = [_row(token) for token in ending_tokens]
    if dry_run:
        invocation.output.rows(rows, TOKEN_COLUMNS, empty="No token would be revoked.")
        click.get_current_context().exit()

    for row in rows:
        last_use = row["last used"] or "none recorded"
        invocation.output.warn(f"This revokes token {row['id']} of {row['role']} (last use: {last_use}).")

    # A script that takes access away must not stop at a question.
    if rows and ask and sys.stdin.isatty():
        click.confirm("The applications that use these tokens will stop. Continue?", abort=True, err=True)


# The `users` commands

USER_COLUMNS = ("username", "displayName", "role", "mappedRoles", "superuser", "active", "last login")
MAX_LINE_LENGTH = 4096

username_argument = click.argument("username")
password_option = click.option(
    "--password-file",
    type=TEXT_FILE,
    help="Read the password from this file (- for stdin) instead of prompting.",
)


@click.group()
def users() -> None:
    """Manage console users."""


@users.command("list")
@click.option("--search", default="", help="Filter by part of the username.")
@limit_option
@with_admin
def list_users(invocation: Invocation, admin: Admin, search: str, limit: int | None) -> None:
    """List users."""
    records = fetch_all(lambda size, offset: admin.list_users(search, limit=size, offset=offset), limit)
    rows = [{**user, "last login": format_timestamp(user["lastLoginAtMs"])} for user in records]
    invocation.output.rows(rows, USER_COLUMNS, empty="No users.")


@users.command("create")
@username_argument
@password_option
@click.option("--superuser", is_flag=True, help="Give the user all permissions.")
@with_admin
def create_user(
    invocation: Invocation, admin: Admin, username: str, password_file: TextIO | None, superuser: bool
) -> None:
    """Create a user with the role user:USERNAME."""
    admin.create_user(username, _read_password(password_file), superuser=superuser)
    invocation.output.done(f"Created {username}", username=username)


@users.command("update")
@username_argument
@click.option("--superuser/--no-superuser", default=None, help="Give or remove superuser status.")
@click.option("--active/--inactive", default=None, help="Allow or end all access.")
@keep_issued_option
@dry_run_option
@yes_option
@with_admin
def update_user(
    invocation: Invocation,
    admin: Admin,
    username: str,
    superuser: bool | None,
    active: bool | None,
    keep_issued: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Change a user's status.

    First names the tokens that this revokes. On a terminal, it then asks for confirmation.
    """
    if superuser is None and active is None:
        raise click.UsageError("Pass --superuser, --no-superuser, --active or --inactive.")

    if active is False or superuser is False:
        change: UserChange = "deactivate" if active is False else "demote"
        preview = partial(admin.preview_user_change, username, change, keep_issued=keep_issued)
        _announce_ending(invocation, preview, ask=not yes, dry_run=dry_run)
    elif dry_run:
        raise click.UsageError("--dry-run needs --inactive or --no-superuser.")

    admin.update_user(username, superuser=superuser, active=active, keep_issued=keep_issued)
    invocation.output.done(f"Updated {username}", username=username)


@users.command("set-password")
@username_argument
@password_option
@with_admin
def set_password(invocation: Invocation, admin: Admin, username: str, password_file: TextIO | None) -> None:
    """Set a user's password and log the user out."""
    admin.update_user(username, password=_read_password(password_file))
    invocation.output.done(f"Set the password of {username}", username=username)


@users.command("change-password")
@with_admin
def change_password(invocation: Invocation, admin: Admin) -> None:
    """Change your own password.

    Needs a token for your role user:NAME. The other user commands need a superuser.
    """
    current_password = click.prompt("Current password", hide_input=True, err=True)
    new_password = click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
    admin.change_password(current_password, new_password)
    invocation.output.done("Changed your password")


@users.command("delete")
@username_argument
@dry_run_option
@yes_option
@with_admin
def delete_user(invocation: Invocation, admin: Admin, username: str, dry_run: bool, yes: bool) -> None:
    """Delete a user and revoke the user's grants and tokens."""
    preview = partial(admin.preview_user_change, username, "delete")
    _announce_ending(invocation, preview, ask=False, dry_run=dry_run)
    if not yes:
        click.confirm(f"Delete {username}?", abort=True, err=True)

    admin.delete_user(username)
    invocation.output.done(f"Deleted {username}", username=username)


def _read_password(file: TextIO | None) -> str:
    if file is None:
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    try:
        return file.readline(MAX_LINE_LENGTH).rstrip("\r\n")
    except UnicodeDecodeError as error:
        raise click.UsageError("The password file must contain UTF-8 text.") from error


# The `mappings` commands

kind_argument = click.argument("kind", type=click.Choice(get_args(rest.MappingKind)))


@click.group()
def mappings() -> None:
    """Map external identities to roles (superusers only).

    NAME is a group at the identity provider, the subject of a client certificate such as CN=orders,O=Acme,
    or the role claim of a token from your own issuer.
    """


@mappings.command("list")
@click.option("--search", default="", help="Filter by part of the name or the role.")
@limit_option
@with_admin
def list_mappings(invocation: Invocation, admin: Admin, search: str, limit: int | None) -> None:
    """List role mappings."""
    rows = fetch_all(lambda size, offset: admin.list_role_mappings(search, limit=size, offset=offset), limit)
    invocation.output.rows(rows, ("kind", "name", "role"), empty="No role mappings.")


@mappings.command("set")
@kind_argument
@click.argument("name")
@click.argument("role")
@dry_run_option
@yes_option
@with_admin
def set_mapping(
    invocation: Invocation,
    admin: Admin,
    kind: rest.MappingKind,
    name: str,
    role: str,
    dry_run: bool,
    yes: bool,
) -> None:
    """Map a name to a role, replacing its previous role."""
    preview = partial(admin.preview_mapping_change, kind, name, role)
    _announce_ending(invocation, preview, ask=not yes, dry_run=dry_run)

    admin.set_role_mapping(kind, name, role)
    invocation.output.done(f"Mapped the {kind} {name} to {role}", kind=kind, name=name, role=role)


@mappings.command("remove")
@kind_argument
@click.argument("name")
@dry_run_option
@yes_option
@with_admin
def remove_mapping(
    invocation: Invocation, admin: Admin, kind: rest.MappingKind, name: str, dry_run: bool, yes: bool
) -> None:
    """Remove a mapping, close its connections and revoke the tokens issued through it."""
    preview = partial(admin.preview_mapping_change, kind, name)
    _announce_ending(invocation, preview, ask=not yes, dry_run=dry_run)

    admin.remove_role_mapping(kind, name)
    invocation.output.done(f"Removed the mapping of the {kind} {name}", kind=kind, name=name)
