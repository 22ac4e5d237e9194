"""Commands for quotas, message TTL and subscription expiry."""

from __future__ import annotations

import re
from math import ceil
from typing import Any

import click

from scalable.cli.params import DURATION, Target, target_argument, target_field
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.domain.topics.quotas import UNLIMITED

_SIZE = re.compile(r"(?P<number>\d{1,19}(\.\d+)?)((?P<unit>[KMGT])I?)?B?", re.ASCII)
_UNIT_BYTES = {"K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40}


class SizeLimitType(click.ParamType[int]):
    """A size such as `500M`, converted to bytes, or `unlimited`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if value == "unlimited":
            return UNLIMITED
        found = _SIZE.fullmatch(str(value).upper())
        if found is None:
            self.fail(f"Expected a size such as 500M or 10G, or unlimited, got {value!r}.", param, ctx)
        return ceil(float(found["number"]) * _UNIT_BYTES.get(found["unit"], 1))


class AgeLimitType(click.ParamType[int]):
    """A duration, converted to whole seconds, or `unlimited`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return UNLIMITED if value == "unlimited" else ceil(DURATION.convert(value, param, ctx))


SIZE, AGE = SizeLimitType(), AgeLimitType()


@click.group("quotas")
def quotas() -> None:
    """Manage size limits, message TTL and subscription expiry."""


@quotas.command("get")
@target_argument
@with_admin
def get_quota(session: Session, admin: Admin, target: Target) -> None:
    """Show the limits and usage of a topic or namespace."""
    if isinstance(target, TopicName):
        session.output.document(admin.get_quota(target))
    else:
        session.output.document(admin.get_namespace_quota(str(target)))


@quotas.command("set")
@target_argument
@click.option("--storage", "storage_bytes", type=SIZE, help="The maximum size of each topic, such as 10G.")
@click.option("--backlog", "backlog_bytes", type=SIZE, help="The maximum backlog of each subscription.")
@click.option("--action", type=click.Choice(["reject", "drop_oldest"]), help="The action at either limit.")
@click.option("--total-storage", type=SIZE, help="The size of a namespace at which producers are rejected.")
@click.option("--message-ttl", "message_ttl_seconds", type=AGE, help="Delete messages of this age.")
@click.option(
    "--subscription-expiry",
    "subscription_expiry_seconds",
    type=AGE,
    help="Delete subscriptions that have had no consumer for this long.",
)
@with_admin
def set_quota(
    session: Session, admin: Admin, /, target: Target, total_storage: int | None, **limits: Any
) -> None:
    """Change limits of a topic or namespace.

    Omitted limits are unchanged, and the value "unlimited" disables one. Size units are powers of 1024.
    """
    if total_storage is None and all(value is None for value in limits.values()):
        raise click.UsageError("Pass at least one limit, such as --storage 10G.")
    if not isinstance(target, TopicName):
        admin.set_namespace_quota(str(target), total_storage_bytes=total_storage, **limits)
    elif total_storage is None:
        admin.set_quota(target, **limits)
    else:
        raise click.UsageError("--total-storage applies to a namespace. Use --storage for a topic.")
    session.output.done(f"Set the quota of {target}", **target_field(target))


@quotas.command("remove")
@target_argument
@click.option("--only", multiple=True, help="Remove only this limit, such as storageBytes. Repeatable.")
@with_admin
def remove_quota(session: Session, admin: Admin, target: Target, only: tuple[str, ...]) -> None:
    """Remove the limits that a topic or namespace sets."""
    if isinstance(target, TopicName):
        admin.remove_quota(target, only=only or None)
    else:
        admin.remove_namespace_quota(str(target), only=only or None)
    session.output.done(f"Removed {', '.join(only) or 'the quota'} of {target}", **target_field(target))
