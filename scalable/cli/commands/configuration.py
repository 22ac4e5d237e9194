"""The `settings` commands, which work for every declared setting."""

import click

from scalable.cli import changes
from scalable.cli.changes import disruption_option
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import Target, limit_option, preview_option, target_argument, topic_argument
from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.wire import rest

SWITCHES = {"on": True, "true": True, "off": False, "false": False}

subscription_option = click.option("-s", "--subscription", help="Apply to this subscription of the topic.")


@click.group()
def settings() -> None:
    """Show and change any setting of a namespace, topic or subscription."""


@settings.command("list")
@with_admin
def list_settings(invocation: Invocation, admin: Admin) -> None:
    """List the names of the settings, and what each one does."""
    invocation.output.rows(admin.list_setting_declarations(), ("name", "levels", "help"), empty="No settings")


@settings.command("get")
@target_argument
@subscription_option
@with_admin
def get_settings(invocation: Invocation, admin: Admin, target: Target, subscription: str | None) -> None:
    """Show the settings of a namespace, topic or subscription, and where each is set."""
    if subscription is not None and not isinstance(target, TopicName):
        raise click.UsageError("--subscription needs a topic, not a namespace.")

    values = admin.get_settings(target, subscription=subscription)
    invocation.output.rows(values["settings"], ("name", "text", "source"), empty="No settings")
    if error := values.get("pulsarError"):
        invocation.output.warn(f"Pulsar's policies are missing. {error}")


@settings.command("set")
@target_argument
@click.argument("name")
@click.argument("value")
@subscription_option
@preview_option
@disruption_option
@with_admin
def set_setting(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    name: str,
    value: str,
    subscription: str | None,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Change one setting.

    Write VALUE as in a configuration file, such as "14 days", 10GB, forever or on.
    """
    types = {setting["name"]: setting["type"] for setting in admin.list_setting_declarations()}
    new = SWITCHES.get(value.lower(), value) if types.get(name) == "switch" else value

    change: rest.SettingChange = {
        "target": target.path,
        "subscription": subscription,
        "setting": name,
        "new": new,
    }
    _run(invocation, admin, [change], preview=preview, allow_disruption=allow_disruption)


@settings.command("remove")
@target_argument
@click.argument("name")
@subscription_option
@preview_option
@disruption_option
@with_admin
def remove_setting(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    name: str,
    subscription: str | None,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Make a namespace, topic or subscription inherit a setting, or remove a rate limit."""
    change: rest.SettingChange = {
        "target": target.path,
        "subscription": subscription,
        "setting": name,
        "new": None,
    }
    _run(invocation, admin, [change], preview=preview, allow_disruption=allow_disruption)


@settings.command()
@topic_argument
@limit_option
@with_admin
def history(invocation: Invocation, admin: Admin, topic: TopicName, limit: int | None) -> None:
    """List who changed a topic, its subscriptions and its grants."""
    rows = [
        {**entry, "time": format_timestamp(entry["atMs"])} for entry in _fetch_history(admin, topic, limit)
    ]
    columns = ("eventId", "time", "actor", "resource", "subscription", "text")
    invocation.output.rows(rows, columns, empty="No changes")


@settings.command()
@topic_argument
@click.argument("event_id", type=int)
@preview_option
@disruption_option
@with_admin
def restore(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    event_id: int,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Bring back the values that a change replaced.

    EVENT_ID is from `settings history`.
    """
    restoring = {entry["eventId"]: entry["restore"] for entry in _fetch_history(admin, topic, None)}
    if not restoring.get(event_id):
        raise click.UsageError(
            f"Event {event_id} changed no setting of {topic.path}. See `settings history`."
        )
    _run(invocation, admin, restoring[event_id], preview=preview, allow_disruption=allow_disruption)


def _fetch_history(admin: Admin, topic: TopicName, limit: int | None) -> list[rest.TopicChange]:
    return fetch_all(lambda size, offset: admin.list_topic_changes(topic, limit=size, offset=offset), limit)


def _run(
    invocation: Invocation,
    admin: Admin,
    wanted: list[rest.SettingChange],
    *,
    preview: bool,
    allow_disruption: bool,
) -> None:
    report = admin.preview_changes(wanted)
    if not preview:
        if report["harmful"] and not allow_disruption and changes.is_interactive():
            changes.confirm_harm(report)
            allow_disruption = True

        previewed = [outcome["change"] for outcome in report["changes"]]
        report = admin.apply_changes(previewed, allow_disruption=allow_disruption)
    changes.show_report(invocation.output, report)
