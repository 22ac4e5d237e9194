"""Whether a subscription's consumers keep up, long before its lag is a problem."""

from typing import Literal

from scalable.domain.sizing import BEHIND_MS, Need, find_trigger_ms

Pace = Literal["keeping_up", "behind", "falling_behind"]

NOTICEABLE_LAG_MS = 30_000
"""Even under a generous threshold, a lag that has grown this far is no noise."""
SLOWER_RATIO = 0.9
"""Two rates can differ this much just because they were measured at different moments."""


def judge_pace(
    *, lag_ms: int, threshold_ms: int, need: Need | None, ack_rate: float | None, msg_rate_in: float
) -> Pace:
    """`need` is the conclusion of the sizing, which looks at the consumers only from its trigger on."""
    trigger_ms = find_trigger_ms(threshold_ms)
    if lag_ms < max(BEHIND_MS, min(trigger_ms, NOTICEABLE_LAG_MS)):
        return "keeping_up"

    is_examined = need is not None and lag_ms >= trigger_ms
    if is_examined and need in ("keeping_up", "spare_capacity"):  # They may acknowledge on a timer.
        return "keeping_up"

    slower_ratio = 1 if need == "falling_behind" else SLOWER_RATIO
    if ack_rate is not None and ack_rate < slower_ratio * msg_rate_in:
        return "falling_behind"
    return "behind" if is_examined else "keeping_up"
