"""Checks across all commands: SDK coverage, defaults and help texts."""

import ast
import inspect
import sys
from collections.abc import Iterator
from types import ModuleType

import click
import pytest

from scalable.cli import root
from tools.interface import STABLE

pytestmark = pytest.mark.core

WITHOUT_COMMAND = {
    "close",
    "create_dead_letter_topic",  # Queue consumers call it.
    "get_checkpoint_at",  # For callers of `read_batches`.
}


def _admin_calls(module: ModuleType) -> set[str]:
    """Return the `Admin` methods that a module uses."""
    return {
        node.attr
        for node in ast.walk(ast.parse(inspect.getsource(module)))
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "admin"
    }


def test_every_stable_admin_method_has_a_command() -> None:
    modules = {sys.modules[command.callback.__module__] for command in LEAVES.values()}
    called = set().union(*map(_admin_calls, modules))

    assert set(STABLE["classes"]["Admin"]) - called == WITHOUT_COMMAND


def _leaves(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[str, click.Command]]:
    for name, each in group.commands.items():
        if isinstance(each, click.Group):
            yield from _leaves(each, (*path, name))
        else:
            yield " ".join((*path, name)), each


LEAVES = dict(_leaves(root.command))


@pytest.mark.parametrize("name", LEAVES)
def test_option_defaults_are_valid(name: str) -> None:
    context = click.Context(LEAVES[name])
    for each in LEAVES[name].params:
        default = each.get_default(context)
        if isinstance(default, str | int | float):
            each.type_cast_value(context, default)


def test_only_everyday_commands_are_outside_groups() -> None:
    assert {name for name in LEAVES if " " not in name} == {"produce", "consume", "worker", "problems"}


def test_every_command_and_option_has_help() -> None:
    for name, command in LEAVES.items():
        assert command.help, name
        assert all(option.help for option in command.params if isinstance(option, click.Option)), name


def test_pulsar_command_names_are_available() -> None:
    names = {
        "topics": ("list", "create", "get-metadata", "stats", "delete", "migrate"),
        "segments": ("split-segment", "merge-segments", "segment-stats"),
        "subscriptions": ("seek", "clear-backlog"),
    }
    assert {f"{group} {name}" for group in names for name in names[group]} <= LEAVES.keys()


def test_parameters_match_callback_signatures() -> None:
    for name, command in LEAVES.items():
        assert command.callback, name
        signature = inspect.signature(command.callback)
        injected = [None for argument in ("invocation", "admin") if argument in signature.parameters]
        signature.bind(*injected, **{str(each.name): None for each in command.params if each.expose_value})
