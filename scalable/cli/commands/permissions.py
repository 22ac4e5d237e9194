"""The `permissions` commands."""

from __future__ import annotations

from typing import get_args

import click

from scalable.cli.pagination import fetch_all
from scalable.cli.params import SCOPE, limit_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.client.admin.access import Action, Permissions
from scalable.domain.names import NamespaceName, TopicName

Scope = TopicName | NamespaceName | str
ACTIONS: tuple[Action, ...] = get_args(Action)
scope_argument = click.argument("scope", type=SCOPE)


@click.group()
def permissions() -> None:
    """Grant and revoke permissions.

    SCOPE is tenant, tenant/namespace or tenant/namespace/topic. ROLE is a token's subject or user:NAME.
    """


@permissions.command()
@with_admin
def whoami(session: Session, admin: Admin) -> None:
    """Show your role and permissions."""
    session.output.document(admin.get_identity())


@permissions.command()
@click.option("--search", default="", help="Filter by part of the role or the scope.")
@limit_option
@with_admin
def find(session: Session, admin: Admin, search: str, limit: int | None) -> None:
    """Search the grants in all tenants (superusers only)."""
    rows = fetch_all(lambda size, offset: admin.search_grants(search, limit=size, offset=offset), limit)
    session.output.rows(rows, ("role", "scope", "actions"), empty="No grants.")


@permissions.command("list")
@scope_argument
@with_admin
def list_permissions(session: Session, admin: Admin, scope: Scope) -> None:
    """List the actions granted to each role.

    For a topic, this includes grants inherited from its namespace and tenant.
    """
    granted = _granted(admin, scope)
    if session.output.as_json:
        session.output.document(granted)
        return
    rows = [{"role": role, "actions": actions} for role, actions in granted.items()]
    session.output.rows(rows, ("role", "actions"), empty="No permissions.")


def _granted(admin: Admin, scope: Scope) -> Permissions:
    if isinstance(scope, TopicName):
        return admin.get_topic_permissions(scope)
    if isinstance(scope, NamespaceName):
        return admin.get_namespace_permissions(str(scope))
    return admin.get_tenant_permissions(scope)


@permissions.command()
@scope_argument
@click.argument("role")
@click.argument("actions", type=click.Choice(ACTIONS), nargs=-1, required=True)
@with_admin
def grant(session: Session, admin: Admin, scope: Scope, role: str, actions: tuple[Action, ...]) -> None:
    """Grant actions to a role.

    Replaces the role's previous grant on SCOPE and applies to everything within SCOPE.
    """
    if isinstance(scope, TopicName):
        admin.grant_on_topic(scope, role, actions)
    elif isinstance(scope, NamespaceName):
        admin.grant_on_namespace(str(scope), role, actions)
    else:
        admin.grant_on_tenant(scope, role, actions)
    message = f"Granted {', '.join(actions)} on {scope} to {role}"
    session.output.done(message, scope=str(scope), role=role, actions=list(actions))


@permissions.command()
@scope_argument
@click.argument("role")
@with_admin
def revoke(session: Session, admin: Admin, scope: Scope, role: str) -> None:
    """Revoke a role's grant on a scope.

    Grants on enclosing or nested scopes are not affected.
    """
    if isinstance(scope, TopicName):
        admin.revoke_on_topic(scope, role)
    elif isinstance(scope, NamespaceName):
        admin.revoke_on_namespace(str(scope), role)
    else:
        admin.revoke_on_tenant(scope, role)
    session.output.done(f"Revoked the grant of {role} on {scope}", scope=str(scope), role=role)
