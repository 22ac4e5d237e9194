"""What the commands that pause and resume a subscription or the writes to a topic share."""

from collections.abc import Callable, Sequence

import click

from scalable.cli.changes import describe_failed_preview, warn_and_confirm
from scalable.cli.output import Output, format_timestamp
from scalable.domain.errors import ScalableError
from scalable.wire import rest

replace_pause_option = click.option(
    "--replace", is_flag=True, help="Replace an existing pause, even if that lasts longer."
)


def describe_end(until_ms: int | None) -> str:
    return "without an end" if until_ms is None else f"until {format_timestamp(until_ms)}"


def show_preview(
    output: Output, preview: rest.PausePreview | rest.WritePausePreview | rest.ResumePreview
) -> None:
    if output.as_json:
        output.document(preview)
    else:
        output.rows(preview["warnings"], ("code", "message"), empty="No warnings.")


def review_pause(warnings: Sequence[rest.PauseWarning | rest.WritePauseWarning]) -> list[str]:
    """Ask on a terminal before a colleague's pause is shortened. Return the other warnings."""
    shortened = [warning["message"] for warning in warnings if warning["code"] == "shortens_pause"]
    warn_and_confirm(shortened, "Shorten it?")

    others = []
    for warning in warnings:
        if warning["code"] == "longer_pause":
            others.append(f"{warning['message']} To change it, pass --replace.")
        elif warning["code"] != "shortens_pause":
            others.append(warning["message"])
    return others


def review_resume(output: Output, resume: Callable[..., rest.ResumePreview | None], *, preview: bool) -> None:
    """End the command with a preview, or ask on a terminal before a colleague's pause ends."""
    try:
        predicted = resume(preview=True)
    except ScalableError as error:
        if preview:
            raise
        warn_and_confirm(describe_failed_preview(error), "Resume?")
        return

    assert predicted is not None
    if preview:
        show_preview(output, predicted)
        click.get_current_context().exit()
    warn_and_confirm([warning["message"] for warning in predicted["warnings"]], "Resume?")
