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
        keep_longer: bool = True,
        preview: bool = False,
    ) -> rest.WritePausePreview | None:
        """Refuse new messages with `WritesPaused`. Once this returns, no node stores one.

        An existing pause of a role that lasts at least as long stays, with its author and reason.

        Args:
            topic: The topic name.
            roles: The roles to pause. The default is everybody.
            until_ms: The Unix time in milliseconds at which the pause ends. The default is to wait for
                `resume_writes`.
            reason: A text for the producers' error.
            keep_longer: Pass `False` to replace an existing pause, even with a shorter one.
            preview: Return the recent writers and the warnings without pausing.
        """
        body = {"roles": _list_roles(roles), "untilMs": until_ms, "reason": reason}
        params = {"preview": "true"} if preview else {}
        if not keep_longer:
            params["keepLonger"] = "false"
        response = self._call("POST", topic_path(topic, "pauseWrites"), params=params, json=body)
        return cast("rest.WritePausePreview", decode_body(response)) if preview else None

    def resume_writes(
        self, topic: TopicName | str, *, roles: Collection[str] | None = None, preview: bool = False
    ) -> rest.ResumePreview | None:
        """End the pauses of these roles, or else all pauses. The role `*` is the pause of everybody.

        With `preview`, return a warning for each pause of a colleague that would end instead.

        Raises:
            InvalidParameter: Other roles are paused, but none of these.
        """
        params = {"preview": "true"} if preview else {}
        body = {"roles": _list_roles(roles)}
        response = self._call("POST", topic_path(topic, "resumeWrites"), params=params, json=body)
        return cast("rest.ResumePreview", decode_body(response)) if preview else None

    def list_write_pauses(self, topic: TopicName | str) -> list[rest.WritePause]:
        """Return the pauses of a topic's writes."""
        return cast("rest.WritePauseList", self._object("GET", topic_path(topic, "writePauses")))["pauses"]


def _list_roles(roles: Collection[str] | None) -> list[str] | None:
    if isinstance(roles, str):
        raise TypeError(f"roles must be a list, such as [{roles!r}].")
    return None if roles is None else list(roles)
