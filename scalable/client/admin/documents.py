"""Admin operations for a namespace's configuration as one document."""

from collections.abc import Iterable, Mapping
from typing import Any, cast

from scalable.client.admin.configuration import ConfigurationAdmin
from scalable.client.admin.http import namespace_path
from scalable.domain.errors import Forbidden, InvalidDocument
from scalable.wire import rest


def require_compared_grants(plan: rest.ConfigPlan) -> None:
    """Raise Forbidden if the plan was made without the admin permission, and so may lack differences."""
    for warning in plan["warnings"]:
        if warning["kind"] == "grants_not_compared":
            raise Forbidden(role=warning["names"][0], permission="admin")


class DocumentAdmin(ConfigurationAdmin):
    """The methods of `Admin` for configuration files."""

    def get_config_schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a configuration file."""
        return self._object("GET", "/admin/v2/configuration/schema")

    def export_config(
        self, namespace: str, *, grants: bool = False, topics: Iterable[str] = ()
    ) -> dict[str, Any]:
        """Return the configuration of a namespace, its topics and their subscriptions.

        Args:
            namespace: `tenant/namespace`.
            grants: Whether to include the grants. That needs the admin permission.
            topics: The short names of the topics to export. The default is all.

        Raises:
            DocumentTooLarge: The namespace must be exported in parts.
        """
        params = {"grants": grants, "topic": list(topics)}
        return self._object("GET", namespace_path(namespace, "config"), params=params)

    def plan_config(
        self,
        document: Mapping[str, Any],
        *,
        namespace: str | None = None,
        copy_access: bool = False,
        copy_properties: bool = False,
        standby: bool | None = None,
    ) -> rest.ConfigPlan:
        """Return the changes that a document asks for, and what they would delete or block.

        The lookup permission is enough, but grants are compared only with the admin permission.
        To apply exactly this plan, pass the `change` of each of its `changes` to `apply_changes`.

        Args:
            document: The content of a configuration file.
            namespace: The namespace to compare it with. The default is the document's own.
            copy_access: Whether grants and subscription roles apply to a namespace of another name.
            copy_properties: Whether the topics' properties apply to a namespace of another name.
            standby: Whether to leave replicated subscriptions to replication. By default, this is true if a
                peer has created one of the namespace's topics or subscriptions.

        Raises:
            InvalidDocument: The field at the error's `path` is wrong.
        """
        target = namespace or document.get("namespace")
        if not isinstance(target, str) or target.count("/") != 1:
            raise InvalidDocument(path=".namespace", problem="expected tenant/namespace")

        params = {"preview": True, "copyAccess": copy_access, "copyProperties": copy_properties}
        if standby is not None:
            params["standby"] = standby
        return cast(
            "rest.ConfigPlan",
            self._object("POST", namespace_path(target, "config"), params=params, json=dict(document)),
        )

    def apply_config(
        self,
        document: Mapping[str, Any],
        *,
        namespace: str | None = None,
        copy_access: bool = False,
        copy_properties: bool = False,
        standby: bool | None = None,
        allow_disruption: bool = False,
    ) -> rest.ConfigPlan:
        """Plan a document and make its changes. After a failure, calling this again makes the rest.

        It needs the admin permission, and has the arguments and errors of `plan_config` and `apply_changes`.
        """
        with self.if_unchanged():
            plan = self.plan_config(
                document,
                namespace=namespace,
                copy_access=copy_access,
                copy_properties=copy_properties,
                standby=standby,
            )
            require_compared_grants(plan)

            changes = [outcome["change"] for outcome in plan["changes"]]
            return {**plan, **self.apply_changes(changes, allow_disruption=allow_disruption)}
