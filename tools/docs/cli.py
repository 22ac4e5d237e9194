"""Describe the CLI's commands with the texts of their `--help`."""

import inspect
from collections.abc import Iterator

import click

from scalable.cli import root
from tools.docs.markdown import prose


def render_commands() -> Iterator[str]:
    context = click.Context(root.command, info_name=root.PROGRAM)
    yield from _describe(context)
    yield ", ".join(f"[{name}](#{name})" for name in sorted(root.command.commands))
    yield from _describe_subcommands(context, heading="###")


def _describe_subcommands(parent: click.Context, *, heading: str) -> Iterator[str]:
    if not isinstance(parent.command, click.Group):
        return

    for name, command in sorted(parent.command.commands.items()):
        context = click.Context(command, info_name=name, parent=parent)
        yield f"{heading} {context.command_path.removeprefix(f'{root.PROGRAM} ')}"
        yield from _describe(context)
        yield from _describe_subcommands(context, heading=f"{heading}#")


def _describe(context: click.Context) -> Iterator[str]:
    command = context.command
    is_root = context.parent is None

    if is_root or not isinstance(command, click.Group):
        yield f"`{context.command_path} {' '.join(command.collect_usage_pieces(context))}`"

    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        is_preformatted = paragraph.startswith("\b")  # Click's mark for lines that it must not rewrap.
        yield f"```text{paragraph[1:]}\n```" if is_preformatted else prose(paragraph)

    options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    if not is_root:  # Every command repeats this global option.
        options = [option for option in options if "--output" not in option.opts]
    records = filter(None, (option.get_help_record(context) for option in options))
    yield "\n".join(f"* `{usage}`: {prose(text)}".removesuffix(": ") for usage, text in records)
