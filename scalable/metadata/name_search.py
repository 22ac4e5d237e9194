"""Find topics and subscriptions by a part of their name, or by the full name that alerts print."""

import re
from typing import NamedTuple

from django.db.models import Q

from scalable.domain.attached.topics import CLUSTER_PATTERN
from scalable.domain.names import TENANT_PREFIX, TOPIC_SCHEME

_OF_TOPIC = re.compile(r"(?<!\S)(?P<subscription>\S+) of (?P<topic>[^/ ]+/[^/]+/[^/]+)$")


class _FullName(NamedTuple):
    """Up to three parts of `tenant/namespace/topic`, and the subscription if the text names one."""

    parts: list[str]
    subscription: str


def match_topic(text: str) -> Q:
    """Return the condition for topics. Only a text with a slash is compared with their full names."""
    if "/" not in text:
        return Q(name__icontains=text)
    return _match_parts(_parse(text).parts, prefix="")


def match_subscription(text: str) -> Q:
    """Return the condition for subscriptions. Their own names can contain slashes too."""
    in_name = Q(name__icontains=text)
    if "/" not in text:
        return in_name

    parts, subscription = _parse(text)
    return in_name | (_match_parts(parts, prefix="topic__") & Q(name__istartswith=subscription))


def _parse(text: str) -> _FullName:
    """Read `acme/shop/orders`, `acme/shop/orders/billing` or `billing of acme/shop/orders`."""
    text = text.replace(TOPIC_SCHEME, "", 1)
    if match := _OF_TOPIC.search(text):
        return _FullName(match["topic"].split("/"), match["subscription"])

    parts = text.split("/")
    return _FullName(parts[:3], "/".join(parts[3:]))


def _match_parts(parts: list[str], *, prefix: str) -> Q:
    def where(**lookups: str) -> Q:
        return Q(**{prefix + lookup: value for lookup, value in lookups.items()})

    if len(parts) == 1:
        return where(name__icontains=parts[0])

    if len(parts) == 2:
        before, after = parts
        around_first_slash = where(namespace__tenant__iendswith=before, namespace__name__istartswith=after)
        return around_first_slash | where(namespace__name__iendswith=before, name__istartswith=after)

    # The whole tenant must match, so that `shop/prod/` leaves out `workshop/prod`. An attached topic
    # also has the tenant's name in Pulsar.
    tenant, namespace, name = parts
    mirrored_tenant = rf"^{re.escape(TENANT_PREFIX)}{CLUSTER_PATTERN}\.{re.escape(tenant)}$"
    in_tenant = where(namespace__tenant__iexact=tenant) | where(namespace__tenant__iregex=mirrored_tenant)
    return in_tenant & where(namespace__name__iexact=namespace, name__istartswith=name)
