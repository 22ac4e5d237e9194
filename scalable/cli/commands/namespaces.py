"""The `namespaces` commands."""

import click

from scalable.cli.changes import disruption_option, review, setting_change
from scalable.cli.commands.watch import watch_namespace
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import (
    NAMESPACE,
    limit_option,
    preview_option,
    yes_option,
)
from scalable.client import Admin
from scalable.domain.configuration.settings import AUTO_CREATE_TOPICS, DEDUPLICATION
from scalable.domain.names import NamespaceName

namespace_argument = click.argument("namespace", type=NAMESPACE)


@click.group()
def namespaces() -> None:
    """Manage namespaces."""


@namespaces.command("list")
@click.argument("tenant")
@limit_option
@with_admin
def list_namespaces(invocation: Invocation, admin: Admin, tenant: str, limit: int | None) -> None:
    """List the namespaces that you can access in a tenant."""
    invocation.output.names(
        fetch_all(lambda size, offset: admin.list_namespaces(tenant, limit=size, offset=offset), limit)
    )


@namespaces.command()
@click.option("--search", default="", help="Filter by part of tenant/namespace.")
@limit_option
@with_admin
def find(invocation: Invocation, admin: Admin, search: str, limit: int | None) -> None:
    """Search the namespaces that you can access in all tenants."""
    invocation.output.names(
        fetch_all(lambda size, offset: admin.search_namespaces(search, limit=size, offset=offset), limit)
    )


@namespaces.command()
@namespace_argument
@with_admin
def get(invocation: Invocation, admin: Admin, namespace: str) -> None:
    """Show a namespace's settings."""
    invocation.output.document(admin.get_namespace(namespace))


@namespaces.command()
@namespace_argument
@with_admin
def create(invocation: Invocation, admin: Admin, namespace: str) -> None:
    """Create a namespace if it does not exist."""
    admin.create_namespace(namespace)
    invocation.output.done(f"Namespace {namespace} is ready", namespace=namespace)


@namespaces.command()
@namespace_argument
@click.option("-f", "--force", is_flag=True, help="Also delete its topics.")
@yes_option
@with_admin
def delete(invocation: Invocation, admin: Admin, namespace: str, force: bool, yes: bool) -> None:
    """Delete a namespace."""
    if not yes:
        click.confirm(f"Delete {namespace}?", abort=True, err=True)
    finished = admin.delete_namespace(namespace, force=force)
    message = f"Deleted {namespace}" if finished else f"Deleting {namespace} in the background"
    invocation.output.done(message, namespace=namespace, finished=finished)


SWITCH = {"on": True, "off": False, "default": None}
switch_argument = click.argument("state", type=click.Choice(list(SWITCH)), required=False)


@namespaces.command("auto-creation")
@namespace_argument
@switch_argument
@preview_option
@with_admin
def auto_creation(
    invocation: Invocation, admin: Admin, namespace: str, state: str | None, preview: bool
) -> None:
    """Show or set whether a client's lookup creates a missing topic."""
    if state is not None:
        review(
            admin,
            [setting_change(NamespaceName.parse(namespace), AUTO_CREATE_TOPICS, SWITCH[state])],
            preview=preview,
        )
        admin.set_auto_creation(namespace, SWITCH[state])
    invocation.output.document({"autoCreation": admin.get_auto_creation(namespace)})


@namespaces.command()
@namespace_argument
@switch_argument
@preview_option
@disruption_option
@with_admin
def deduplication(
    invocation: Invocation,
    admin: Admin,
    namespace: str,
    state: str | None,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Show or set whether Pulsar producers are deduplicated by sequence id."""
    if state is not None:
        review(
            admin,
            [setting_change(NamespaceName.parse(namespace), DEDUPLICATION, SWITCH[state])],
            preview=preview,
            allow_disruption=allow_disruption,
        )
        admin.set_deduplication(namespace, SWITCH[state])
    invocation.output.document({"deduplication": admin.get_deduplication(namespace)})


namespaces.add_command(watch_namespace)
