"""Admin operations for any declared setting, and for lists of changes."""

from collections.abc import Iterable
from typing import cast

from scalable.client.admin.http import RestClient, scope_path, topic_path
from scalable.domain.errors import ScalableError, error_from_json
from scalable.domain.names import SettingScope, TopicName
from scalable.wire import rest

_CONFIGURATION = "/admin/v2/configuration"


class ConfigurationAdmin(RestClient):
    """Configuration methods of `Admin`."""

    def list_setting_declarations(self) -> list[rest.SettingDeclaration]:
        """Return the settings that namespaces, topics and subscriptions have."""
        return cast("rest.SettingDeclarations", self._object("GET", f"{_CONFIGURATION}/settings"))["settings"]

    def get_settings(
        self, scope: SettingScope | str, *, subscription: str | None = None
    ) -> rest.SettingValues:
        """Return all settings of a namespace, a topic or a topic's `subscription`, and where each is set."""
        member = () if subscription is None else ("subscriptions", subscription)
        return cast("rest.SettingValues", self._object("GET", scope_path(scope, *member, "settings")))

    def preview_changes(self, changes: Iterable[rest.SettingChange]) -> rest.ChangeReport:
        """Return the old and new values of a list of changes, and what it would delete or block.

        Args:
            changes: For example, `[{"target": "acme/shop", "setting": "retention", "new": "14 days"}]`.
        """
        body = {"changes": list(changes)}
        return cast(
            "rest.ChangeReport",
            self._object("POST", f"{_CONFIGURATION}/changes", params={"preview": True}, json=body),
        )

    def apply_changes(
        self, changes: Iterable[rest.SettingChange], *, allow_disruption: bool = False
    ) -> rest.ChangeReport:
        """Make a list of changes in a safe order. After a failure, calling this again makes the rest.

        Args:
            changes: As for `preview_changes`. Pass each `change` of a preview to detect concurrent edits.
            allow_disruption: Whether the changes may delete messages or block applications.

        Raises:
            ChangeHarmful: The list needs `allow_disruption`.
            ChangeConflict: A value is no longer the `old` one, or a topic has been recreated.
            ScalableError: A change was refused. `fields["changeIndex"]` is its position in the list, and
                `fields["appliedIndexes"]` has those of the changes that this call has made.
        """
        body = {"changes": list(changes), "allowDisruption": allow_disruption}
        applied: dict[int, rest.ChangeOutcome] = {}

        try:
            # The server limits the time of a request, and makes at least one change in each.
            while True:
                report = cast(
                    "rest.ChangeReport", self._object("POST", f"{_CONFIGURATION}/changes", json=body)
                )
                outcomes = dict(enumerate(report["changes"]))
                applied |= {
                    index: outcome for index, outcome in outcomes.items() if outcome["status"] == "applied"
                }

                if report["error"]:
                    raise error_from_json(report["error"])
                if report["complete"]:
                    final = list((outcomes | applied).values())
                    is_harmful = any(outcome["harmful"] for outcome in final)
                    return {**report, "changes": final, "harmful": is_harmful}
        except ScalableError as error:
            error.fields["appliedIndexes"] = sorted(applied)
            raise

    def list_topic_changes(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.TopicChange]:
        """Return who changed a topic, its subscriptions and its grants, newest first.

        To bring back earlier values, pass an entry's `restore` to `apply_changes`.
        """
        params = {"limit": limit, "offset": offset}
        return cast("rest.TopicChangePage", self._object("GET", topic_path(topic, "changes"), params=params))[
            "changes"
        ]
