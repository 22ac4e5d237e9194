"""Prometheus metrics for replication, by peer."""

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from scalable.domain.peers import LinkState
from scalable.metadata.peers import peers, status

_GAUGES = {
    "links_with_gaps": ("scalable_replication_links_with_gaps", "Topics with an unacknowledged gap."),
    "msg_rate": ("scalable_replication_messages_per_second", "Messages sent to the peer per second."),
    "byte_rate": ("scalable_replication_bytes_per_second", "Bytes sent to the peer per second."),
    "backlog_messages": ("scalable_replication_backlog_messages", "Messages that wait for the peer."),
    "backlog_bytes": ("scalable_replication_backlog_bytes", "Size of the messages that wait for the peer."),
    "lag_seconds": ("scalable_replication_lag_seconds", "Age of the oldest message that waits for the peer."),
    "quota_ratio": ("scalable_replication_quota_ratio", "Highest share of a backlog quota in use."),
}


def cluster_metrics() -> Iterator[Metric]:
    by_id = status.summarize_peers(None)
    totals = {peer.name: by_id[peer.peer_id] for peer in peers.read_all()}
    links = GaugeMetricFamily("scalable_replication_links", "Replicated topics.", labels=["peer", "state"])
    for peer, total in totals.items():
        for state in LinkState:
            links.add_metric([peer, state.value], total.links.get(state, 0))
    yield links
    for attribute, (name, description) in _GAUGES.items():
        gauge = GaugeMetricFamily(name, description, labels=["peer"])
        for peer, total in totals.items():
            gauge.add_metric([peer], getattr(total, attribute))
        yield gauge
