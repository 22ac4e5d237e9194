"""Read the Prometheus metrics of a running node."""

import httpx

from tests.support.processes import LiveNode


def read_metric(node: LiveNode, series: str) -> float:
    """Return the value of a series, given with its labels, or 0 if it does not exist yet."""
    text = httpx.get(f"{node.url}/metrics", headers=node.headers, timeout=60, trust_env=False).text
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(f"{series} "))


def count_hits(node: LiveNode, limit: str) -> float:
    """Return how often the node has made a client wait for a limit."""
    return read_metric(node, f'scalable_limit_hits_total{{limit="{limit}"}}')
