"""Admin operations that show how load and backlog are distributed over a topic's hash range."""

from __future__ import annotations

from scalable.client.admin import results
from scalable.client.admin.http import RestClient, topic_path
from scalable.domain.names import TopicName


class TopologyAdmin(RestClient):
    """Topology methods of `Admin`."""

    def get_load_map(
        self, topic: TopicName | str, *, window_seconds: int = 3_600, within_segments: bool = False
    ) -> results.LoadMap:
        """Return load by hash range and time, relative to the current split thresholds.

        Args:
            topic: The topic name.
            window_seconds: How far to look back, up to 7 days.
            within_segments: Whether to divide wide segments into several rows.
        """
        params = {"windowSeconds": window_seconds, "withinSegments": str(within_segments).lower()}
        return self._result(results.LoadMap, "GET", topic_path(topic, "loadMap"), params=params)

    def get_split_points(
        self, topic: TopicName | str, segment_id: int, *, parts: int = 2
    ) -> results.SplitPoints:
        """Return boundaries for `split` that divide a segment's incoming messages equally.

        Args:
            topic: The topic name.
            segment_id: The id of an active segment.
            parts: The number of children. There are fewer if boundaries coincide.

        Raises:
            SegmentNotActive: The segment is sealed.
            SegmentTooNarrow: The segment covers a single hash.
        """
        path = topic_path(topic, "segments", segment_id, "splitPoints")
        return self._result(results.SplitPoints, "GET", path, params={"parts": parts})

    def get_backlogs(self, topic: TopicName | str, *, segment_id: int | None = None) -> results.Backlogs:
        """Return each segment's largest backlog, size and consumers.

        Args:
            topic: The topic name.
            segment_id: Also return each subscription's state in this segment.
        """
        params = {} if segment_id is None else {"segmentId": segment_id}
        return self._result(results.Backlogs, "GET", topic_path(topic, "backlogs"), params=params)
