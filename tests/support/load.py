"""A reference model of the rule that decides which load reports are stored."""

from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD, SegmentRates, exceeds_change


def is_material(
    previous: SegmentRates | None, current: SegmentRates, threshold: float = DEFAULT_CHANGE_THRESHOLD
) -> bool:
    """Return whether any rate differs from its last stored value by more than `threshold` (PIP-483).

    The first report and any rise from zero are material. A change of exactly the threshold is not.
    """
    if previous is None:
        return True
    pairs = zip(previous.by_metric().values(), current.by_metric().values(), strict=True)
    return any(exceeds_change(before, after, threshold) for before, after in pairs)
