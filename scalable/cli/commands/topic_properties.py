"""The `topics properties` commands."""

from collections.abc import Mapping
from functools import partial

import click

from scalable.cli.changes import describe_fields, merge_fields, replace_option, review, setting_change
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.params import (
    PAIR,
    epoch_option,
    pairs_to_dict,
    preview_option,
    topic_argument,
)
from scalable.client import Admin
from scalable.domain.configuration.settings import PROPERTIES
from scalable.domain.names import TopicName


@click.group()
def properties() -> None:
    """Manage a topic's properties."""


@properties.command()
@topic_argument
@with_admin
def get(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show a topic's properties."""
    invocation.output.document(admin.get_properties(topic))


@properties.command("set")
@topic_argument
@click.argument("pairs", type=PAIR, nargs=-1, metavar="[KEY=VALUE]...")
@click.option("--clear", is_flag=True, help="Remove all properties.")
@replace_option
@epoch_option
@preview_option
@with_admin
def set_properties(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    pairs: tuple[tuple[str, str], ...],
    clear: bool,
    replace: bool,
    expected_epoch: int | None,
    preview: bool,
) -> None:
    """Set properties of a topic, and keep its others.

    pulsar.partitions and dead-letter-topic stay even with --replace or --clear.
    """
    if bool(pairs) == clear:
        raise click.UsageError("Pass either KEY=VALUE pairs or --clear.")
    values = pairs_to_dict(pairs)

    if replace or clear:
        review(admin, [setting_change(topic, PROPERTIES, values)], preview=preview)
        admin.set_properties(topic, values, expected_epoch=expected_epoch)
    else:
        _merge_properties(admin, topic, values, expected_epoch, preview=preview)
    _show_properties(invocation, admin, topic)


@properties.command("remove")
@topic_argument
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
@epoch_option
@preview_option
@with_admin
def remove_properties(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    keys: tuple[str, ...],
    expected_epoch: int | None,
    preview: bool,
) -> None:
    """Remove properties of a topic, and keep its others."""
    stored = admin.get_properties(topic)
    for key in keys:
        if key not in stored:
            invocation.output.warn(f"{topic} has no property {key!r}.")

    removals = {key: None for key in keys if key in stored}
    _merge_properties(admin, topic, removals, expected_epoch, preview=preview)
    _show_properties(invocation, admin, topic)


def _merge_properties(
    admin: Admin, topic: TopicName, values: Mapping[str, str | None], epoch: int | None, *, preview: bool
) -> None:
    read = partial(admin.get_properties, topic)
    merge_fields(admin, topic, PROPERTIES, values, read=read, expected_epoch=epoch, preview=preview)


def _show_properties(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    stored = admin.get_properties(topic)
    message = f"Set the properties of {topic}: {describe_fields(stored)}"
    invocation.output.done(message, topic=str(topic), properties=stored)
