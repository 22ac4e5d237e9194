"""Admin operations that pause and resume the writes to a topic."""

from collections.abc import Collection
from typing import cast

from scalable.client.admin.http import RestClient, decode_body, topic_path
from scalable.domain.names import TopicName
from scalable.wire import rest


class WritePauseAdmin(RestClient):
    """The methods of `Admin` for paused writes."""

    def pause_writes(
        self,
        topic: TopicName | str,
        *,
        roles: Collection[str] | None = None,
        until_ms: int | None = None,
        reason: str | None = None,
        preview: bool = False,
    ) -> rest.WritePausePreview | None:
        """Refuse new messages with `WritesPaused`. Once this returns, no node stores one.

        If a role is paused already, this replaces the end of its pause.

        Args:
            topic: The topic name.
            roles: The roles to pause. The default is everybody.
            until_ms: The Unix time in milliseconds at which the pause ends. The default is to wait for
                `resume_writes`.
            reason: A text for the producers' error.
            preview: Return the recent writers and the warnings without pausing.

        Raises:
        """
        body = {"roles": _list_roles(roles), "untilMs": until_ms, "reason": reason}
        params = {"preview": "true"} if preview else {}
        response = self._call("POST", topic_path(topic, "pauseWrites"), params=params, json=body)
        return cast("rest.WritePausePreview", decode_body(response)) if preview else None

    def resume_writes(self, topic: TopicName | str, *, roles: Collection[str] | None = None) -> None:
        """End the pauses of these roles, or else all pauses. The role `*` is the pause of everybody.

        Raises:
            InvalidParameter: Other roles are paused, but none of these.
        """
        self._call("POST", topic_path(topic, "resumeWrites"), json={"roles": _list_roles(roles)})

    def list_write_pauses(self, topic: TopicName | str) -> list[rest.WritePause]:
        """Return the pauses of a topic's writes."""
        return cast("rest.WritePauseList", self._object("GET", topic_path(topic, "writePauses")))["pauses"]


def _list_roles(roles: Collection[str] | None) -> list[str] | None:
    if isinstance(roles, str):
        raise TypeError(f"roles must be a list, such as [{roles!r}].")
    return None if roles is None else list(roles)
