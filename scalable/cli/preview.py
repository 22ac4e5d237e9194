"""Show what `produce --dry-run` would send."""

from collections.abc import Callable, Iterable
from typing import Any

from scalable.cli.input_errors import InputRefused
from scalable.cli.output import Output
from scalable.domain.names import TopicName
from scalable.wire.files.messages import BadInput, InputMessage
from scalable.wire.json_messages import value_to_json

SHOWN_MESSAGES = 10
SHOWN_VALUE_BYTES = 4_096

type FormatValue = Callable[[InputMessage], str | None]
"""Returns a value as it would be stored and decoded, or None if no schema decodes it."""


def print_preview(
    output: Output,
    topic: TopicName,
    messages: Iterable[InputMessage],
    *,
    repeat: int,
    format_value: FormatValue | None,
) -> None:
    """Read the input, and print its first messages, the last one and their total. Raises InputRefused."""
    shown: list[dict[str, Any]] = []
    unshown: InputMessage | None = None
    total = 0

    def show(message: InputMessage) -> dict[str, Any]:
        fields = _to_json(message, format_value(message) if format_value else None)
        if not output.as_json:
            output.event(fields, _format(fields))
        return fields

    try:
        for message in messages:
            total += repeat
            if len(shown) < SHOWN_MESSAGES:
                shown.append(show(message))
            else:
                unshown = message
    except BadInput as error:
        raise InputRefused(error) from error

    last = show(unshown) if unshown else next(reversed(shown), None)
    if output.as_json:
        output.document(
            {"done": False, "topic": str(topic), "total": total, "messages": shown, "lastMessage": last}
        )
    output.note(f"Messages that would be sent to {topic}: {total}")


def _to_json(message: InputMessage, decoded: str | None) -> dict[str, Any]:
    record = message.record
    value = record.value if decoded is None else decoded.encode()
    return {
        "line": message.line,
        "key": record.key,
        **value_to_json(value, max_bytes=SHOWN_VALUE_BYTES),
        "truncated": len(value or b"") > SHOWN_VALUE_BYTES,
        "properties": dict(record.properties),
    }


def _format(fields: dict[str, Any]) -> str:
    """Return the line, the key and the value, in the form of `messages browse`."""
    value = fields["value"] if "value" in fields else f"base64:{fields['valueBase64']}"
    ellipsis = "..." if fields["truncated"] else ""
    return f"{fields['line']}\t{fields['key'] or '-'}\t{'(null)' if value is None else value}{ellipsis}"
