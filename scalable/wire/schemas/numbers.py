"""Find text that would become another whole number than its writer meant."""

import re

_UNCLEAR_INTEGER = re.compile(
    r"""-?(
        [1-9]\d{0,2}\.000  # One thousand in much of Europe
        | \d\.\d+E\+\d+    # A long number, which Excel has rounded
        | \d{16,}\.\d+     # Parsing it as a float would round it
    )""",
    re.VERBOSE,
)


def is_unclear_integer(text: str) -> bool:
    return "." in text and bool(_UNCLEAR_INTEGER.fullmatch(text))
