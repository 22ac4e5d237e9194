"""Shorten Spark's error messages."""

import re

_CAUSE = re.compile(r"^Caused by: (?:[\w.$]+: )*(.+)$", re.MULTILINE)


def summarize_error(error: Exception) -> str:
    """Return the error message and its root cause without the Java stack trace or the query plan."""
    message = str(error)
    reason = message.partition("\n\tat ")[0].partition("\n=== Streaming Query")[0]

    causes = _CAUSE.findall(message)
    if not causes or causes[-1] in reason:
        return reason
    return f"{reason}: {causes[-1]}"
