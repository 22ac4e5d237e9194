"""The `schemas` commands."""

from typing import TextIO, cast

import click

from scalable.cli.changes import disruption_option, review, setting_change
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import (
    TEXT_FILE,
    Target,
    import_object,
    limit_option,
    preview_option,
    read_text,
    target_argument,
    topic_argument,
    yes_option,
)
from scalable.client import Admin
from scalable.client.serializers import Serializer, TypedSerializer
from scalable.domain.configuration.settings import SCHEMA_STRATEGY
from scalable.domain.names import TopicName
from scalable.domain.schemas import SchemaType, Strategy

COLUMNS = ("version", "type", "createdAtMs")


@click.group()
def schemas() -> None:
    """Manage the schemas that describe a topic's values."""


@schemas.command("list")
@topic_argument
@limit_option
@with_admin
def list_schemas(invocation: Invocation, admin: Admin, topic: TopicName, limit: int | None) -> None:
    """List the versions of a topic's schema."""
    versions = fetch_all(lambda size, offset: admin.list_schemas(topic, limit=size, offset=offset), limit)
    rows = [{**version, "createdAtMs": version["timestamp"]} for version in versions]
    invocation.output.rows(rows, COLUMNS, empty="No schemas.")


@schemas.command()
@topic_argument
@click.option("--version", type=click.IntRange(0), help="The default is the latest version.")
@with_admin
def get(invocation: Invocation, admin: Admin, topic: TopicName, version: int | None) -> None:
    """Show a schema."""
    invocation.output.document(admin.get_schema(topic, version))


@schemas.command()
@topic_argument
@click.option(
    "--type",
    "schema_type",
    type=click.Choice(list(SchemaType.__members__), case_sensitive=False),
    metavar="TYPE",
    required=True,
    help="One of Pulsar's types, such as AVRO, JSON, PROTOBUF_NATIVE or STRING.",
)
@click.option("-f", "--file", "source", type=TEXT_FILE, help="The definition, or - for stdin.")
@click.option("--class", "class_name", help="Take an AVRO or PROTOBUF_NATIVE definition from module:Class.")
@with_admin
def register(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    schema_type: str,
    source: TextIO | None,
    class_name: str | None,
) -> None:
    """Add a version to a topic's schema."""
    definition = read_text(source) if source else ""
    if class_name:
        if source or schema_type not in {"AVRO", "PROTOBUF_NATIVE"}:
            raise click.UsageError("--class requires --type AVRO or PROTOBUF_NATIVE, and no --file.")

        value_class = import_object(class_name, "class", "module:Class")
        try:
            serializer = (
                Serializer.avro(value_class) if schema_type == "AVRO" else Serializer.protobuf(value_class)
            )
        except (ValueError, ImportError) as error:
            raise click.ClickException(str(error)) from error
        definition = cast("TypedSerializer", serializer).schema.data.decode()

    version = admin.register_schema(topic, schema_type, definition)
    invocation.output.done(f"The schema has version {version}", version=version)


@schemas.command()
@topic_argument
@yes_option
@with_admin
def delete(invocation: Invocation, admin: Admin, topic: TopicName, yes: bool) -> None:
    """Delete all versions, so that the next schema may have any type."""
    if not yes:
        click.confirm(f"Delete the schemas of {topic.path}?", abort=True, err=True)
    admin.delete_schemas(topic)
    invocation.output.done(f"Deleted the schemas of {topic.path}", topic=str(topic))


@schemas.command()
@topic_argument
@click.option("--force", is_flag=True, help="Prune although producers are connected or dead letters wait.")
@yes_option
@with_admin
def prune(invocation: Invocation, admin: Admin, topic: TopicName, force: bool, yes: bool) -> None:
    """Free the room of deleted versions that no stored message has."""
    if not yes:
        click.confirm(f"Erase the unused, deleted schemas of {topic.path}?", abort=True, err=True)
    versions = admin.prune_schemas(topic, force=force)
    invocation.output.done(
        f"Pruned {len(versions)} of the schema versions of {topic.path}", versions=versions
    )


@schemas.command()
@target_argument
@click.option(
    "--set",
    "chosen",
    type=click.Choice(list(Strategy.__members__), case_sensitive=False),
    metavar="STRATEGY",
    help="One of Pulsar's strategies, such as BACKWARD or FULL. UNDEFINED inherits it.",
)
@preview_option
@disruption_option
@with_admin
def strategy(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    chosen: str | None,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Show or set which new schemas a topic or namespace accepts."""
    if chosen is not None:
        own = None if chosen == Strategy.UNDEFINED else chosen
        change = setting_change(target, SCHEMA_STRATEGY, own)
        review(admin, [change], preview=preview, allow_disruption=allow_disruption, is_stable=False)
        admin.set_schema_strategy(target, chosen)
    invocation.output.document({"strategy": admin.get_schema_strategy(target)})
