"""The root command, its global options and the mapping from errors to exit statuses."""

import logging
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

from scalable.cli.command_index import COMMANDS
from scalable.cli.exit_codes import INTERRUPTED
from scalable.cli.lazy_commands import add_lazily
from scalable.cli.output import Output, report_click_error, report_error
from scalable.cli.params import TIMEOUT, is_utf8
from scalable.cli.streams import OutputFailed
from scalable.client import ConnectionLost
from scalable.client.nodes import DEFAULT_URL
from scalable.domain.errors import ScalableError

PROGRAM = "scalable-topics"


class RootGroup(click.Group):
    """Lists commands without importing them, and names the group of a command that was typed without it."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        add_lazily(self, **{name: location for name, (location, _) in COMMANDS.items()})

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in COMMANDS.items()])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in COMMANDS and not ctx.resilient_parsing:
            matches = [repr(" ".join(path)) for path, _ in _leaves(self) if path[-1] == args[0]]
            if matches:
                ctx.fail(f"No such command {args[0]!r}. Did you mean {' or '.join(matches)}?")
        return super().resolve_command(ctx, args)


def _leaves(parent: click.Command, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield each command that is not a group, with the names that lead to it."""
    if isinstance(parent, click.Group):
        for name, child in parent.commands.items():
            yield from _leaves(child, *path, name)
    else:
        yield path, parent


@click.group(
    cls=RootGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.option("--url", envvar="SCALABLE_URL", help="Comma-separated node URLs (SCALABLE_URL).")
@click.option(
    "--token", help="Bearer token. Prefer SCALABLE_TOKEN or --token-file, which ps does not reveal."
)
@click.option("--token-file", help="File that contains the token (SCALABLE_TOKEN_FILE).")
@click.option(
    "--config", "config_file", envvar="SCALABLE_CONFIG", help="TOML configuration file (SCALABLE_CONFIG)."
)
@click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "json"]),
    default="table",
    show_default=True,
    help="Output format.",
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=TIMEOUT,
    default=40.0,
    show_default=True,
    help="Request timeout in seconds.",
)
@click.version_option(package_name=PROGRAM, prog_name=PROGRAM)
@click.pass_context
def command(
    context: click.Context,
    url: str | None,
    token: str | None,
    token_file: str | None,
    config_file: str | None,
    output: str,
    timeout_seconds: float,
) -> None:
    """Manage scalable topics, and produce and consume messages.

    Topics are named tenant/namespace/topic, or just topic in SCALABLE_NAMESPACE (public/default).
    Global options other than -o go before the command.
    """
    # This loads the REST client, which `--help` does not need.
    from scalable.cli.invocation import Invocation, default_config_file, find_token, read_config

    printer = Output(as_json=output == "json")
    config_path = Path(config_file or default_config_file())
    config = read_config(config_path, printer, required=config_file is not None)

    context.obj = Invocation(
        url=url or config.get("url") or DEFAULT_URL,
        token=find_token(token, token_file, config, printer),
        output=printer,
        timeout_seconds=timeout_seconds,
    )


def load_command(arguments: Sequence[str]) -> list[click.Command]:
    """Import the command that the arguments name, or those that its help lists, as `run` would."""
    named: click.Command = command
    for argument in arguments:
        if isinstance(named, click.Group):
            named = named.commands.get(argument, named)

    if isinstance(named, click.Group) and named is not command:
        return list(named.commands.values())
    return [named]


def run(arguments: Sequence[str]) -> int:
    """Run the CLI and return its exit status."""
    as_json = _wants_json(arguments)
    if as_json:  # Keep SDK log lines out of the JSON on stderr.
        logging.getLogger("scalable.client").addHandler(logging.NullHandler())

    try:
        _require_utf8(arguments)
        status = command.main(list(arguments), prog_name=PROGRAM, standalone_mode=False)
    except click.exceptions.Exit as end:
        return end.exit_code
    except click.ClickException as error:
        return report_click_error(error, as_json=as_json)
    except click.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except (ScalableError, ConnectionLost) as error:
        return report_error(error, as_json=as_json)
    except TimeoutError as error:  # Must precede its base class, OSError.
        return report_error(ConnectionLost(1006, str(error) or "timed out"), as_json=as_json)
    except OutputFailed as error:
        problem = click.ClickException(f"The output cannot be written: {error.strerror}")
        return report_click_error(problem, as_json=as_json)
    except OSError as error:
        return report_click_error(click.ClickException(str(error)), as_json=as_json)
    return status if isinstance(status, int) else 0


def _require_utf8(arguments: Sequence[str]) -> None:
    for number, argument in enumerate(arguments, start=1):
        if not is_utf8(argument):
            raise click.UsageError(f"Argument {number} is not valid UTF-8: {argument!r}")


def _wants_json(arguments: Sequence[str]) -> bool:
    """Detect JSON mode before Click parses the arguments, so that usage errors are JSON too."""
    if "--output=json" in arguments or "-ojson" in arguments:
        return True
    return any(flag in ("-o", "--output") and value == "json" for flag, value in pairwise(arguments))
