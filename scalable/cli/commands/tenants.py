"""The `tenants` commands."""

from __future__ import annotations

import click

from scalable.cli.pagination import fetch_all
from scalable.cli.params import (
    limit_option,
    yes_option,
)
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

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
def list_tenants(session: Session, admin: Admin, limit: int | None) -> None:
    """List the tenants that you can access."""
    session.output.names(fetch_all(lambda size, offset: admin.list_tenants(limit=size, offset=offset), limit))


@tenants.command()
@tenant_argument
@with_admin
def get(session: Session, admin: Admin, tenant: str) -> None:
    """Show a tenant's admin roles."""
    session.output.document(admin.get_tenant(tenant))


@tenants.command()
@tenant_argument
@roles_option
@with_admin
def create(session: Session, admin: Admin, tenant: str, roles: tuple[str, ...]) -> None:
    """Create a tenant."""
    admin.create_tenant(tenant, admin_roles=roles)
    session.output.done(f"Created {tenant}", tenant=tenant)


@tenants.command()
@tenant_argument
@roles_option
@click.option("--no-admin-roles", "none", is_flag=True, help="Remove all admin roles.")
@with_admin
def update(session: Session, admin: Admin, tenant: str, roles: tuple[str, ...], none: bool) -> None:
    """Replace a tenant's admin roles."""
    if bool(roles) == none:
        raise click.UsageError("Pass either --admin-role or --no-admin-roles.")
    admin.update_tenant(tenant, admin_roles=roles)
    session.output.done(f"Updated {tenant}", tenant=tenant)


@tenants.command()
@tenant_argument
@yes_option
@with_admin
def delete(session: Session, admin: Admin, tenant: str, yes: bool) -> None:
    """Delete a tenant that has no namespaces."""
    if not yes:
        click.confirm(f"Delete {tenant}?", abort=True, err=True)
    admin.delete_tenant(tenant)
    session.output.done(f"Deleted {tenant}", tenant=tenant)
