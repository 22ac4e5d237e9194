"""Admin operations on a queue's jobs, which are its unacknowledged messages."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypedDict, Unpack, cast

from scalable.client.admin.http import Json, RestClient, topic_path
from scalable.client.admin.messages import list_conditions
from scalable.domain.names import TopicName
from scalable.wire import rest

_TOTALS = ("changed", "running", "skipped", "undecoded", "scanned")


class JobOptions(TypedDict, total=False):
    """What the actions on jobs share. `run_queue_jobs` describes them."""

    # A TypedDict evaluates its annotations at once. The quotes keep that from loading the server's rules.
    jobs: "Sequence[rest.MessageId] | None"  # noqa: UP037
    state: "rest.QueueJobState | None"  # noqa: UP037
    key: str | None
    since_ms: int | None
    until_ms: int | None
    text: str | None
    fields: Mapping[str, str] | Sequence[str] | None
    properties: Mapping[str, str] | Sequence[str] | None
    all: bool
    preview: bool
    cursor: str | None
    on_progress: "Callable[[rest.QueueJobProgress], None] | None"  # noqa: UP037


class QueueJobAdmin(RestClient):
    """The methods of `Admin` for the jobs of queues."""

    def list_queue_jobs(
        self,
        topic: TopicName | str,
        subscription: str,
        state: rest.QueueJobState = "ready",
        *,
        content: bool = False,
        limit: int = 20,
        offset: int = 0,
    ) -> rest.QueueJobPage:
        """Count a queue's jobs by state, and list those of one state.

        Args:
            topic: The topic name.
            subscription: A QUEUE subscription.
            state: `"ready"`, `"running"`, `"retrying"` or `"scheduled"`.
            content: Add each job's message and last error, which needs the `read` permission.
            limit: The number of jobs, at most 100.
            offset: The number of jobs to leave out.
        """
        params = {"state": state, "content": "true" if content else "false", "limit": limit, "offset": offset}
        path = topic_path(topic, "subscriptions", subscription, "jobs")
        return cast("rest.QueueJobPage", self._object("GET", path, params=params))

    def run_queue_jobs(
        self, topic: TopicName | str, subscription: str, **options: Unpack[JobOptions]
    ) -> rest.QueueJobProgress:
        """Make scheduled or retrying jobs the next that consumers get, and return the totals.

        Select them by their ids in `jobs`, by `state`, by the filters of `browse_messages` (`key`,
        `since_ms`, `until_ms`, `text`, `fields` and `properties`), or with `all=True`. A job must meet all
        conditions. Jobs that arrive during the call are left alone.

        `preview=True` only counts. Pass its `startCursor` as `cursor` to act on the counted jobs only.
        `on_progress` gets the totals after each request, whose `cursor` continues an interrupted call.
        """
        return self._act_on_jobs(topic, subscription, "run", options, {})

    def cancel_queue_jobs(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        include_running: bool = False,
        **options: Unpack[JobOptions],
    ) -> rest.QueueJobProgress:
        """Take jobs out of one queue's backlog, which cannot be undone. See `run_queue_jobs`.

        Running jobs are left alone, unless you pass `include_running`. That does not stop their handlers.
        """
        return self._act_on_jobs(topic, subscription, "cancel", options, {"includeRunning": include_running})

    def dead_letter_queue_jobs(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        dead_letter_topic: TopicName | str | None = None,
        include_running: bool = False,
        **options: Unpack[JobOptions],
    ) -> rest.QueueJobProgress:
        """Like `cancel_queue_jobs`, but keep each job as a dead letter. A repeated call doubles none.

        Raises:
            DeadLetterTopicUnknown: `<topic>-<subscription>-DLQ` does not exist. Pass the workers'
                `dead_letter_topic`, or that name to create it.
        """
        target = None if dead_letter_topic is None else str(dead_letter_topic)
        body = {"includeRunning": include_running, "deadLetterTopic": target}
        return self._act_on_jobs(topic, subscription, "deadLetter", options, body)

    def dead_letter_blocked_key(
        self,
        topic: TopicName | str,
        subscription: str,
        message: rest.MessageId,
        *,
        dead_letter_topic: TopicName | str | None = None,
        preview: bool = False,
    ) -> rest.KeptMessage:
        """Keep the `message` of a stream's blocked key as a dead letter, so that the key goes on.

        Nothing changes while a consumer holds the key, so check the `outcome`. `dead_letter_topic` is as in
        `dead_letter_queue_jobs`.
        """
        params: Json = {**_to_id(message), "preview": "true" if preview else "false"}
        if dead_letter_topic is not None:
            params["deadLetterTopic"] = str(dead_letter_topic)
        path = topic_path(topic, "subscriptions", subscription, "blockedKeys", "deadLetter")
        return cast("rest.KeptMessage", self._object("POST", path, params=params))

    def _act_on_jobs(
        self, topic: TopicName | str, subscription: str, action: str, options: JobOptions, extra: Json
    ) -> rest.QueueJobProgress:
        # A misspelled condition would select more jobs than was meant.
        if unknown := options.keys() - JobOptions.__optional_keys__:
            raise TypeError(f"Unexpected keyword argument {min(unknown)!r}.")

        path = topic_path(topic, "subscriptions", subscription, "jobs", action)
        params = {"preview": "true"} if options.get("preview") else {}
        body = {**_to_selection(options), **extra, "cursor": options.get("cursor")}

        totals: Json = {}
        while True:
            page = self._object("POST", path, params=params, json=body)
            sums = {name: totals.get(name, 0) + page[name] for name in _TOTALS}
            totals = page | sums

            progress = cast("rest.QueueJobProgress", totals)
            if on_progress := options.get("on_progress"):
                on_progress(progress)
            if page["cursor"] is None:
                return progress
            body["cursor"] = page["cursor"]


def _to_id(message: rest.MessageId) -> Json:
    return {"segmentId": message["segmentId"], "offset": message["offset"]}


def _to_selection(options: JobOptions) -> Json:
    jobs = options.get("jobs")
    return {
        "jobs": None if jobs is None else [_to_id(job) for job in jobs],
        "state": options.get("state"),
        "key": options.get("key"),
        "sinceMs": options.get("since_ms"),
        "untilMs": options.get("until_ms"),
        "text": options.get("text"),
        "field": list_conditions(options.get("fields") or ()),
        "property": list_conditions(options.get("properties") or ()),
        "all": options.get("all", False),
    }
