"""Commands for the limits of tenants and namespaces."""

from math import inf

import click

from scalable.cli.changes import describe_failed_preview, disruption_option, warn_and_confirm
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.params import SIZE_LIMIT
from scalable.client import Admin
from scalable.domain.effects import describe_size
from scalable.domain.errors import ScalableError
from scalable.domain.quotas import UNLIMITED, QuotaUsage

scope_argument = click.argument("scope", metavar="TENANT[/NAMESPACE]")


@click.group("limits")
def limits() -> None:
    """Limit the objects, connections and rates of tenants and namespaces."""


@limits.command("get")
@scope_argument
@with_admin
def get_limits(invocation: Invocation, admin: Admin, scope: str) -> None:
    """Show each limit and its use."""
    body = admin.get_limits(scope)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    rows = [
        {"name": name, **use, "limit": use["limit"] or "unlimited"} for name, use in body["limits"].items()
    ]
    invocation.output.rows(rows, ["name", "used", "limit", "isDefault"], empty="No limits.")


@limits.command("set")
@scope_argument
@click.argument("assignments", metavar="NAME=VALUE...", nargs=-1, required=True)
@disruption_option
@with_admin
def set_limits(
    invocation: Invocation, admin: Admin, scope: str, assignments: tuple[str, ...], allow_disruption: bool
) -> None:
    """Change limits, such as topics=100 or publishBytesPerSecond=10MiB.

    Omitted limits are unchanged, and the value "unlimited" disables one.
    """
    values = dict(map(_parse_assignment, assignments))
    if values.get("storageBytes", UNLIMITED) > 0 and not allow_disruption:
        warn_and_confirm(_list_storage_harm(admin, scope, values["storageBytes"]), "Set this limit?")

    admin.set_limits(scope, values)
    invocation.output.done(f"Set the limits of {scope}", scope=scope)


def _list_storage_harm(admin: Admin, scope: str, limit_bytes: int) -> list[str]:
    try:
        use = admin.get_limits(scope)["limits"].get("storageBytes")
    except ScalableError as error:
        return describe_failed_preview(error)

    if use is None or limit_bytes >= (use["limit"] or inf):
        return []
    if not QuotaUsage("tenant_storage", use["used"], limit_bytes).reclaim_bytes:
        return []
    return [
        f"{scope} stores {describe_size(use['used'])}. This limit deletes acknowledged messages before"
        " their retention ends, and rejects producers if that is not enough."
    ]


def _parse_assignment(text: str) -> tuple[str, int]:
    name, _, value = text.partition("=")
    if value == "unlimited":
        return name, UNLIMITED
    if value.isascii() and value.isdigit() and len(value) < 20:
        return name, int(value)
    if "Bytes" in name:
        return name, SIZE_LIMIT.convert(value, None, click.get_current_context())
    raise click.UsageError(f"Expected NAME=NUMBER or NAME=unlimited, got {text!r}.")


@limits.command("remove")
@scope_argument
@click.option("--only", multiple=True, help="Restore only this limit, such as topics. Repeatable.")
@with_admin
def remove_limits(invocation: Invocation, admin: Admin, scope: str, only: tuple[str, ...]) -> None:
    """Restore the default limits."""
    admin.remove_limits(scope, only=only or None)
    invocation.output.done(f"Restored {', '.join(only) or 'the limits'} of {scope}", scope=scope)
