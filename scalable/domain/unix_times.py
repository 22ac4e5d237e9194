"""Tell a Unix time in seconds from one in milliseconds."""

from scalable.domain.errors import InvalidParameter

_SECONDS = range(10**9, 10**11)
"""As seconds, these are the years 2001 to 5138. As milliseconds, they end in 1973."""


def looks_like_seconds(time_ms: int) -> bool:
    return time_ms in _SECONDS


def refuse_seconds(parameter: str, time_ms: int) -> None:
    """Raise InvalidParameter if a time in milliseconds can only have been meant as seconds."""
    if looks_like_seconds(time_ms):
        problem = f"it looks like seconds, but must be Unix milliseconds, such as {time_ms * 1000}"
        raise InvalidParameter(parameter=parameter, value=time_ms, problem=problem)
