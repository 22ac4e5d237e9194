"""Commands for the settings of topics and namespaces."""

from math import ceil
from typing import Any

import click

from scalable.cli.changes import disruption_option, quota_changes, quota_removals, review, setting_change
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.params import (
    DURATION,
    SIZE_LIMIT,
    Target,
    preview_option,
    target_argument,
    target_field,
)
from scalable.client import Admin
from scalable.domain.configuration.settings import RETENTION, SESSION_GRACE
from scalable.domain.names import TopicName
from scalable.domain.quotas import UNLIMITED

# Retention and session grace

FOREVER = -1


@click.group("retention")
def retention() -> None:
    """Manage how long consumed messages are kept."""


@retention.command("get")
@target_argument
@with_admin
def get_retention(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the retention of a topic or namespace and the level that sets it."""
    invocation.output.document(admin.get_retention(target))


@retention.command("set")
@target_argument
@click.option("--time", "duration", type=DURATION, help="How long to keep consumed messages, such as 7d.")
@click.option("--forever", is_flag=True, help="Never delete messages.")
@preview_option
@disruption_option
@with_admin
def set_retention(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    duration: float | None,
    forever: bool,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Set the retention of a topic or namespace."""
    if forever == (duration is not None):
        raise click.UsageError("Pass either --time or --forever.")
    seconds = FOREVER if duration is None else int(duration)
    review(
        admin,
        [setting_change(target, RETENTION, seconds)],
        preview=preview,
        allow_disruption=allow_disruption,
    )
    admin.set_retention(target, seconds)
    invocation.output.done(f"Set the retention of {target}", **target_field(target))


@retention.command("remove")
@target_argument
@preview_option
@disruption_option
@with_admin
def remove_retention(
    invocation: Invocation, admin: Admin, target: Target, preview: bool, allow_disruption: bool
) -> None:
    """Make a topic or namespace inherit its retention."""
    review(
        admin, [setting_change(target, RETENTION, None)], preview=preview, allow_disruption=allow_disruption
    )
    admin.remove_retention(target)
    invocation.output.done(f"Removed the retention of {target}", **target_field(target))


@click.group("session-grace")
def session_grace() -> None:
    """Manage how long a disconnected consumer keeps its segments."""


@session_grace.command("get")
@target_argument
@with_admin
def get_session_grace(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the session grace of a topic or namespace and the level that sets it."""
    invocation.output.document(admin.get_session_grace(target))


@session_grace.command("set")
@target_argument
@click.option("--time", "seconds", type=DURATION, required=True, help="The grace period, such as 30s.")
@preview_option
@with_admin
def set_session_grace(
    invocation: Invocation, admin: Admin, target: Target, seconds: float, preview: bool
) -> None:
    """Set the session grace of a topic or namespace."""
    review(admin, [setting_change(target, SESSION_GRACE, seconds)], preview=preview)
    admin.set_session_grace(target, seconds)
    invocation.output.done(f"Set the session grace of {target}", **target_field(target))


@session_grace.command("remove")
@target_argument
@preview_option
@with_admin
def remove_session_grace(invocation: Invocation, admin: Admin, target: Target, preview: bool) -> None:
    """Make a topic or namespace inherit its session grace."""
    review(admin, [setting_change(target, SESSION_GRACE, None)], preview=preview)
    admin.remove_session_grace(target)
    invocation.output.done(f"Removed the session grace of {target}", **target_field(target))


# Quotas, message TTL and subscription expiry


class AgeLimitType(click.ParamType[int]):
    """A duration, converted to whole seconds, or `unlimited`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return UNLIMITED if value == "unlimited" else ceil(DURATION.convert(value, param, ctx))


AGE = AgeLimitType()


@click.group("quotas")
def quotas() -> None:
    """Manage size limits, message TTL and subscription expiry."""


@quotas.command("get")
@target_argument
@with_admin
def get_quota(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the limits and usage of a topic or namespace."""
    if isinstance(target, TopicName):
        invocation.output.document(admin.get_quota(target))
    else:
        invocation.output.document(admin.get_namespace_quota(str(target)))


@quotas.command("set")
@target_argument
@click.option(
    "--storage", "storage_bytes", type=SIZE_LIMIT, help="The maximum size of each topic, such as 10GiB."
)
@click.option("--backlog", "backlog_bytes", type=SIZE_LIMIT, help="The maximum backlog of each subscription.")
@click.option("--action", type=click.Choice(["reject", "drop_oldest"]), help="The action at either limit.")
@click.option(
    "--total-storage", type=SIZE_LIMIT, help="The size of a namespace at which producers are rejected."
)
@click.option("--message-ttl", "message_ttl_seconds", type=AGE, help="Delete messages of this age.")
@click.option(
    "--subscription-expiry",
    "subscription_expiry_seconds",
    type=AGE,
    help="Delete subscriptions that have had no consumer for this long.",
)
@preview_option
@disruption_option
@with_admin
def set_quota(
    invocation: Invocation,
    admin: Admin,
    /,
    target: Target,
    total_storage: int | None,
    preview: bool,
    allow_disruption: bool,
    **limits: Any,
) -> None:
    """Change limits of a topic or namespace.

    Omitted limits are unchanged, and the value "unlimited" disables one.
    """
    if total_storage is None and all(value is None for value in limits.values()):
        raise click.UsageError("Pass at least one limit, such as --storage 10GiB.")
    if total_storage is not None and isinstance(target, TopicName):
        raise click.UsageError("--total-storage applies to a namespace. Use --storage for a topic.")

    limits["total_storage_bytes"] = total_storage
    review(admin, quota_changes(target, limits), preview=preview, allow_disruption=allow_disruption)
    admin.set_quota(target, **limits)
    invocation.output.done(f"Set the quota of {target}", **target_field(target))


@quotas.command("remove")
@target_argument
@click.option("--only", multiple=True, help="Remove only this limit, such as storageBytes. Repeatable.")
@preview_option
@disruption_option
@with_admin
def remove_quota(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    only: tuple[str, ...],
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Remove the limits that a topic or namespace sets."""
    review(admin, quota_removals(target, only), preview=preview, allow_disruption=allow_disruption)
    admin.remove_quota(target, only=only or None)
    invocation.output.done(f"Removed {', '.join(only) or 'the quota'} of {target}", **target_field(target))


# Storage policies


@click.group("storage")
def storage() -> None:
    """Show what is stored in PostgreSQL and in Apache Pulsar."""


@storage.command("get")
@target_argument
@with_admin
def get_storage(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the backend and size of a topic or namespace.

    To change the backend, run "settings set" with the setting storageBackend.
    """
    invocation.output.document(admin.get_storage_policy(target))
