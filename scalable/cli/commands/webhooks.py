"""The `webhooks` commands."""

import time
from collections.abc import Mapping, Sequence
from typing import TextIO, get_args

import click

from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import DURATION, TEXT_FILE, TIMEOUT, read_text, yes_option
from scalable.client import Admin
from scalable.domain.diagnosis.problems import ProblemKind
from scalable.domain.errors import Forbidden
from scalable.domain.webhooks import Format
from scalable.wire import rest

COLUMNS = ("name", "format", "scope", "kinds", "mutedUntilMs", "blocked", "pending", "lastError")
DELIVERY_COLUMNS = ("createdAtMs", "type", "resource", "kind", "state", "attempts", "error")
MAX_URL_CHARACTERS = 4_096
MAX_DELIVERIES = 1_000
POLL_SECONDS = 0.5


def _read_url(context: click.Context, parameter: click.Parameter, file: TextIO | None) -> str | None:
    return None if file is None else read_text(file, MAX_URL_CHARACTERS).strip()


name_argument = click.argument("name")
url_option = click.option(
    "--url-file",
    "receiver_url",
    type=TEXT_FILE,
    callback=_read_url,
    help="Read the receiver's URL from this file (- for stdin).",
)
format_option = click.option(
    "--format",
    "format_name",
    type=click.Choice(get_args(Format)),
    help="The payload. A new webhook uses json.",
)
scope_option = click.option("--scope", help="Report only this tenant, namespace or topic. / is everything.")
kind_option = click.option(
    "--kind",
    "kinds",
    type=click.Choice(get_args(ProblemKind)),
    multiple=True,
    help="Report only this kind of problem. Repeatable.",
)
console_option = click.option("--console-url", help="The console's address, for links in notifications.")


@click.group()
def webhooks() -> None:
    """Notify other systems when problems start and end.

    A team's NAME begins with its tenant or namespace, as in acme/shop/on-call. Others need a superuser.
    """


@webhooks.command()
@name_argument
@url_option
@format_option
@scope_option
@kind_option
@console_option
@with_admin
def create(
    invocation: Invocation,
    admin: Admin,
    *,
    name: str,
    receiver_url: str | None,
    format_name: Format | None,
    scope: str | None,
    kinds: tuple[ProblemKind, ...],
    console_url: str | None,
) -> None:
    """Create a webhook and print its signing secret.

    Without --url-file, it asks for the receiver's URL, which keeps that out of the shell's history.
    """
    if receiver_url is None:
        receiver_url = click.prompt("The receiver's URL", hide_input=True, err=True)

    try:
        created = admin.create_webhook(
            name,
            receiver_url,
            payload_format=format_name or "json",
            scope=scope or "",
            kinds=kinds,
            console_url=console_url,
        )
    except Forbidden:
        if "/" not in name:
            invocation.output.note(f"For your team's webhook, use the name TENANT/NAMESPACE/{name}.")
        raise
    _show_secret(invocation, created)


def _show_secret(invocation: Invocation, created: rest.WebhookSecret) -> None:
    invocation.output.note(f"This is the signing secret of {created['name']}. It cannot be shown again.")
    invocation.output.event(created, created["secret"])


@webhooks.command()
@name_argument
@url_option
@format_option
@scope_option
@kind_option
@click.option("--all-kinds", is_flag=True, help="Report every kind of problem.")
@console_option
@with_admin
def update(
    invocation: Invocation,
    admin: Admin,
    *,
    name: str,
    receiver_url: str | None,
    format_name: Format | None,
    scope: str | None,
    kinds: tuple[ProblemKind, ...],
    all_kinds: bool,
    console_url: str | None,
) -> None:
    """Change a webhook's URL, format, scope or kinds."""
    if kinds and all_kinds:
        raise click.UsageError("Pass either --kind or --all-kinds.")
    new_kinds = kinds if kinds or all_kinds else None
    if {receiver_url, format_name, scope, new_kinds, console_url} == {None}:
        raise click.UsageError("Pass at least one option to change.")

    admin.update_webhook(
        name,
        url=receiver_url,
        payload_format=format_name,
        scope=scope,
        kinds=new_kinds,
        console_url=console_url,
    )
    invocation.output.done(f"Updated {name}", webhook=name)


@webhooks.command()
@name_argument
@yes_option
@with_admin
def delete(invocation: Invocation, admin: Admin, name: str, yes: bool) -> None:
    """Delete a webhook and its deliveries."""
    if not yes:
        click.confirm(f"Delete webhook {name}?", abort=True, err=True)
    admin.delete_webhook(name)
    invocation.output.done(f"Deleted {name}", webhook=name)


@webhooks.command("list")
@with_admin
def list_webhooks(invocation: Invocation, admin: Admin) -> None:
    """List the webhooks that you manage."""
    invocation.output.rows(admin.list_webhooks(), COLUMNS, empty="No webhooks.")


@webhooks.command("rotate-secret")
@name_argument
@with_admin
def rotate_secret(invocation: Invocation, admin: Admin, name: str) -> None:
    """Replace a webhook's signing secret and print the new one."""
    _show_secret(invocation, admin.rotate_webhook_secret(name))


@webhooks.command()
@name_argument
@click.argument("duration", type=DURATION)
@click.option("--replace", is_flag=True, help="Replace an existing mute, even if that lasts longer.")
@with_admin
def mute(invocation: Invocation, admin: Admin, name: str, duration: float, replace: bool) -> None:
    """Stop a webhook's notifications for a time, such as 2h."""
    if not duration:
        raise click.BadParameter(
            "It must be longer than 0. To end a mute, use unmute.", param_hint="DURATION"
        )

    ends = {webhook["name"]: webhook["mutedUntilMs"] for webhook in admin.list_webhooks()}
    until_ms = ends.get(name) or 0
    admin.mute_webhook(name, duration, keep_longer=not replace)

    if not replace and until_ms > (time.time() + duration) * 1000:
        invocation.output.warn(
            f"An existing mute until {format_timestamp(until_ms)} stays. To change it, pass --replace."
        )
    invocation.output.done(f"Muted {name}", webhook=name, seconds=duration)


@webhooks.command()
@name_argument
@with_admin
def unmute(invocation: Invocation, admin: Admin, name: str) -> None:
    """End a webhook's mute."""
    admin.mute_webhook(name, 0)
    invocation.output.done(f"Unmuted {name}", webhook=name)


@webhooks.command("test")
@name_argument
@click.option("--wait", type=TIMEOUT, default=60.0, help="Seconds to wait for the outcome.")
@with_admin
def send_test(invocation: Invocation, admin: Admin, name: str, wait: float) -> None:
    """Send a test notification, and fail unless the receiver accepts it."""
    delivery = admin.send_test_notification(name)
    deadline = time.monotonic() + wait

    while delivery["state"] == "pending" and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        latest = admin.list_webhook_deliveries(name, limit=MAX_DELIVERIES)
        delivery = next((listed for listed in latest if listed["id"] == delivery["id"]), delivery)

    if delivery["state"] != "delivered":
        raise click.ClickException(delivery["error"] or "The test is still queued. Check that a worker runs.")
    invocation.output.done(f"The receiver of {name} accepted the test", webhook=name)


@webhooks.command()
@name_argument
@click.option(
    "--limit", type=click.IntRange(1, MAX_DELIVERIES), default=20, help="Maximum number of results."
)
@with_admin
def deliveries(invocation: Invocation, admin: Admin, name: str, limit: int) -> None:
    """List a webhook's deliveries, newest first."""
    latest = admin.list_webhook_deliveries(name, limit=limit)
    rows: Sequence[Mapping[str, object]] = (
        latest if invocation.output.as_json else [_flatten(delivery) for delivery in latest]
    )
    invocation.output.rows(rows, DELIVERY_COLUMNS, empty="No deliveries.")


def _flatten(delivery: rest.WebhookDelivery) -> Mapping[str, object]:
    problem: Mapping[str, object] = delivery["problem"] or {}
    return {**delivery, "resource": problem.get("resource"), "kind": problem.get("kind")}


@webhooks.command("origins")
@with_admin
def list_origins(invocation: Invocation, admin: Admin) -> None:
    """List the origins to which the webhooks of teams may send."""
    invocation.output.rows(admin.list_webhook_origins(), ("origin", "webhooks"), empty="No origins.")


@webhooks.command("allow-origin")
@click.argument("origin")
@with_admin
def allow_origin(invocation: Invocation, admin: Admin, origin: str) -> None:
    """Let teams send to an origin, such as https://hooks.slack.com."""
    admin.allow_webhook_origin(origin)
    invocation.output.done(f"Allowed {origin}", origin=origin)


@webhooks.command("remove-origin")
@click.argument("origin")
@yes_option
@with_admin
def remove_origin(invocation: Invocation, admin: Admin, origin: str, yes: bool) -> None:
    """Remove an origin, which blocks the teams' webhooks that use it."""
    if not yes:
        users = {allowed["origin"]: allowed["webhooks"] for allowed in admin.list_webhook_origins()}
        blocked = users.get(origin.lower().rstrip("/"))
        effect = f"blocks {', '.join(blocked)}" if blocked else "blocks any team's webhook that uses it"
        click.confirm(f"Remove {origin}? This {effect}.", abort=True, err=True)
    admin.remove_webhook_origin(origin)
    invocation.output.done(f"Removed {origin}", origin=origin)
