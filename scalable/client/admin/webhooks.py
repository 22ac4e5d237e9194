"""Admin operations for webhooks."""

from collections.abc import Sequence
from typing import cast

from scalable.client.admin.http import RestClient, join_path, page_items
from scalable.client.credentials import mask
from scalable.domain.webhook_names import join_name
from scalable.wire import rest

WEBHOOK_ROOT = "/admin/v2/webhooks"
ORIGINS = "/admin/v2/webhook-origins"
OWNER_ROOTS = ("/admin/v2", "/admin/v2/tenants", "/admin/v2/namespaces")
"""By the number of parts in the owner's name."""


class WebhookAdmin(RestClient):
    """Webhook methods of `Admin`.

    A name such as `acme/on-call` or `acme/shop/on-call` needs `admin` on that tenant or namespace, which owns
    the webhook. A name without an owner needs a superuser.
    """

    def create_webhook(
        self,
        name: str,
        url: str,
        *,
        payload_format: rest.Format = "json",
        scope: str = "",
        kinds: Sequence[rest.ProblemKind] = (),
        console_url: str | None = None,
    ) -> rest.WebhookSecret:
        """Create a webhook that reports when problems start and end, and return its signing secret.

        Args:
            name: Up to 40 lowercase letters, digits, hyphens and underscores. A team puts its tenant or
                namespace first, as in `acme/shop/on-call`.
            url: The receiver's HTTP or HTTPS address. The server never returns it.
            payload_format: `json`, or `slack` for Slack's incoming webhooks and compatible services.
            scope: A tenant, `tenant/namespace` or full topic name. The default is the webhook's owner, or
                else the whole cluster.
            kinds: The kinds of problem to report. The default is all of them.
            console_url: The console's address for links. The default is this client's server URL.

        Raises:
            WebhookConflict: The name is in use, or there are too many webhooks.
            WebhookOriginRefused: A superuser has not allowed teams to use the URL's origin.
            InvalidParameter: A URL is malformed, or the scope lies outside the owner.
            TenantNotFound: The scope's tenant does not exist.
            NamespaceNotFound: The scope's namespace does not exist.
        """
        url = mask(url)
        body = {"url": url, "format": payload_format, "scope": scope, "kinds": kinds}
        return cast(
            "rest.WebhookSecret",
            self._object("PUT", _webhook_path(name), json={**body, "consoleUrl": console_url}),
        )

    def update_webhook(
        self,
        name: str,
        *,
        url: str | None = None,
        payload_format: rest.Format | None = None,
        scope: str | None = None,
        kinds: Sequence[rest.ProblemKind] | None = None,
        console_url: str | None = None,
    ) -> None:
        """Change a webhook. The arguments are those of `create_webhook`, and omitted ones are unchanged.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        url = mask(url)
        body = {"url": url, "format": payload_format, "scope": scope, "kinds": kinds}
        self._call("POST", _webhook_path(name), json={**body, "consoleUrl": console_url})

    def delete_webhook(self, name: str) -> None:
        """Delete a webhook with its pending deliveries and its log.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        self._call("DELETE", _webhook_path(name))

    def list_webhooks(self) -> list[rest.Webhook]:
        """Return the webhooks that the caller manages, ordered by owner and name."""
        return page_items(self._json("GET", WEBHOOK_ROOT), "webhooks")

    def rotate_webhook_secret(self, name: str) -> rest.WebhookSecret:
        """Replace a webhook's signing secret at once, and return the new one.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        return cast("rest.WebhookSecret", self._object("POST", _webhook_path(name, "secret")))

    def mute_webhook(self, name: str, seconds: float, *, keep_longer: bool = True) -> None:
        """Stop a webhook's notifications for a time. Afterwards it reports the problems that remain.

        Args:
            name: The webhook's name.
            seconds: The length of the mute, up to a year. 0 ends it.
            keep_longer: Whether a mute that lasts longer stays.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        params = {} if keep_longer else {"keepLonger": False}
        self._call("PUT", _webhook_path(name, "mute"), params=params, json={"seconds": seconds})

    def send_test_notification(self, name: str) -> rest.WebhookDelivery:
        """Queue a test notification and return its delivery. `list_webhook_deliveries` shows the outcome.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        return cast("rest.WebhookDelivery", self._object("POST", _webhook_path(name, "test")))

    def list_webhook_deliveries(
        self, name: str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.WebhookDelivery]:
        """Return a webhook's pending deliveries and its last 500 finished ones, newest first.

        Args:
            name: The webhook's name.
            limit: The page size, up to 1,000.
            offset: The number of results to skip.

        Raises:
            WebhookNotFound: The webhook does not exist.
        """
        page = self._json("GET", _webhook_path(name, "deliveries"), params={"limit": limit, "offset": offset})
        return page_items(page, "deliveries")

    def list_webhook_origins(self) -> list[rest.WebhookOrigin]:
        """Return the origins that the webhooks of teams may use, each with the caller's webhooks that do."""
        return page_items(self._json("GET", ORIGINS), "origins")

    def allow_webhook_origin(self, origin: str) -> None:
        """Let the webhooks of teams send to an origin, such as `https://hooks.slack.com`. Needs a superuser.

        Raises:
            InvalidParameter: The origin has more than a scheme, a host and a port.
        """
        self._call("POST", ORIGINS, json={"origin": origin})

    def remove_webhook_origin(self, origin: str) -> None:
        """Remove an origin. The teams' webhooks that use it send nothing until it is allowed again.

        Raises:
            WebhookOriginNotFound: The origin is not allowed.
        """
        self._call("DELETE", ORIGINS, params={"origin": origin})


def _webhook_path(full_name: str, *suffix: str) -> str:
    *owner, name = full_name.split("/", 2)
    join_name(owner, name)  # An empty part would select another endpoint.
    return f"{OWNER_ROOTS[len(owner)]}/{join_path(*owner, 'webhooks', name, *suffix)}"
