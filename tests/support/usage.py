"""What a node reports about itself."""

from scalable.domain.stats import Rates
from scalable.domain.usage import BUSY_CPU_RATIO, NodeUsage


def make_usage(ratio: float) -> NodeUsage:
    """Return the usage of a node that has long used this fraction of a core."""
    return NodeUsage(ratio, 1, 1, Rates(), ratio >= BUSY_CPU_RATIO, None, load_ratio=ratio, used_ratio=ratio)
