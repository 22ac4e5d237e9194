"""Import a group's commands when they are looked up, and let each of them accept -o."""

import pkgutil
from collections.abc import Iterator, Mapping
from typing import cast

import click


def add_lazily(group: click.Group, /, **locations: str) -> None:
    """Complete a group with commands from `scalable.cli.commands`, each given as `module:attribute`."""
    group.commands = cast("dict[str, click.Command]", _LazyCommands({**group.commands, **locations}))


class _LazyCommands(Mapping[str, click.Command]):
    def __init__(self, entries: Mapping[str, click.Command | str]) -> None:
        self._entries = entries

    def __getitem__(self, name: str) -> click.Command:
        entry = self._entries[name]
        command: click.Command = (
            pkgutil.resolve_name(f"scalable.cli.commands.{entry}") if isinstance(entry, str) else entry
        )
        _add_trailing_output(command)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


def _add_trailing_output(command: click.Command) -> None:
    if not isinstance(command, click.Group):
        if _TRAILING_OUTPUT not in command.params:  # Aliases share their parameters.
            command.params.append(_TRAILING_OUTPUT)
    elif not isinstance(cast(object, command.commands), _LazyCommands):
        for child in command.commands.values():
            _add_trailing_output(child)


def _set_output(context: click.Context, _option: click.Parameter, value: str | None) -> None:
    if value is not None and not context.resilient_parsing:
        context.obj.output.as_json = value == "json"


_TRAILING_OUTPUT = click.Option(
    ["-o", "--output"],
    type=click.Choice(["table", "json"]),
    expose_value=False,
    is_eager=True,  # The other options may print warnings.
    callback=_set_output,
    help="Output format.",
)
