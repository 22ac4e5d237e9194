"""Show what `produce --dry-run` would send."""

from collections.abc import Iterable
from typing import Any

from scalable.cli.input_errors import InputRefused
from scalable.cli.output import Output
from scalable.domain.names import TopicName
from scalable.wire.files.messages import BadInput, InputMessage
from scalable.wire.json_messages import value_to_json

SHOWN_MESSAGES = 10
SHOWN_VALUE_BYTES = 4_096


def print_preview(output: Output, topic: TopicName, messages: Iterable[InputMessage], *, repeat: int) -> None:
    """Read the whole input, and print its first messages and their total. Raises InputRefused."""
    shown: list[dict[str, Any]] = []
    total = 0

    try:
        for message in messages:
            total += repeat
            if len(shown) < SHOWN_MESSAGES:
                shown.append(_to_json(message))
                if not output.as_json:
                    output.event(shown[-1], _format(shown[-1]))
    except BadInput as error:
        raise InputRefused(error) from error

    if output.as_json:
        output.document({"done": False, "topic": str(topic), "total": total, "messages": shown})
    output.note(f"Messages that would be sent to {topic}: {total}")


def _to_json(message: InputMessage) -> dict[str, Any]:
    record = message.record
    return {
        "line": message.line,
        "key": record.key,
        **value_to_json(record.value, max_bytes=SHOWN_VALUE_BYTES),
        "truncated": len(record.value or b"") > SHOWN_VALUE_BYTES,
        "properties": dict(record.properties),
    }


def _format(fields: dict[str, Any]) -> str:
    """Return the line, the key and the value, in the form of `messages browse`."""
    value = fields["value"] if "value" in fields else f"base64:{fields['valueBase64']}"
    ellipsis = "..." if fields["truncated"] else ""
    return f"{fields['line']}\t{fields['key'] or '-'}\t{'(null)' if value is None else value}{ellipsis}"
