"""Admin operations for cluster health, moves of topics and periodic tasks."""

from typing import cast

from scalable.client.admin.http import RestClient, join_path, page_items, topic_path
from scalable.domain.names import TopicName
from scalable.wire import rest

SCHEDULE_ROOT = "/admin/v2/schedules"


class ClusterAdmin(RestClient):
    """Health, move and schedule methods of `Admin`."""

    def get_health(self) -> rest.Health:
        """Return the cluster's health. Only superusers and the system role receive the components.

        Raises:
            Unavailable: The node cannot reach PostgreSQL.
        """
        return cast("rest.Health", self._object("GET", "/admin/v2/scalable-cluster/health"))

    def report_restart(self, kind: str, name: str, *, error: str = "") -> None:
        """Count a restart in the cluster's health. Requires the system role.

        Nodes, workers, beat, replicators and the load reporter count their own restarts.

        Args:
            kind: The kind of process, such as `postgres` or `valkey`.
            name: The name under which the process is listed.
            error: The cause of the failure, if it is known.
        """
        body = {"kind": kind, "name": name, "error": error}
        self._call("POST", "/admin/v2/scalable-cluster/restarts", json=body)

    def move_topic(self, topic: TopicName | str, node: str | None = None) -> rest.TopicLeader:
        """Move a topic to another node. Its clients follow by themselves. Requires a superuser.

        Args:
            topic: The topic to move.
            node: The id or the advertised URL of the node. By default, the server chooses another node.

        Returns:
            The node that now leads the topic.

        Raises:
            TopicNotFound: The topic does not exist.
            NodeNotFound: No live node has this id or URL.
            MoveRefused: The node cannot take the topic, or some of the topic's clients could not follow.
        """
        return cast("rest.TopicLeader", self._object("POST", topic_path(topic, "move"), json={"node": node}))

    def list_schedules(self) -> list[rest.ScheduledTask]:
        """Return the periodic tasks, ordered by name. Requires a superuser."""
        return page_items(self._json("GET", SCHEDULE_ROOT), "schedules")

    def pause_schedule(self, name: str) -> None:
        """Pause a periodic task. Requires a superuser.

        Args:
            name: The task's name, such as `autoscale-tick`.

        Raises:
            ScheduleNotFound: No task has this name.
        """
        self._call("POST", f"{SCHEDULE_ROOT}/{join_path(name)}/pause")

    def resume_schedule(self, name: str) -> None:
        """Resume a periodic task. Requires a superuser.

        Args:
            name: The task's name, such as `autoscale-tick`.

        Raises:
            ScheduleNotFound: No task has this name.
        """
        self._call("POST", f"{SCHEDULE_ROOT}/{join_path(name)}/resume")

    def run_schedule(self, name: str) -> None:
        """Queue one run of a periodic task, even if it is paused. Requires a superuser.

        Args:
            name: The task's name, such as `autoscale-tick`.

        Raises:
            ScheduleNotFound: No task has this name.
        """
        self._call("POST", f"{SCHEDULE_ROOT}/{join_path(name)}/run")
