"""No path deletes a topic that has or inherits deletion protection."""

import pytest
from django.contrib.auth.models import User
from django.test import Client
from django.urls import reverse

from scalable.models import Namespace
from scalable.services.topics import namespaces
from tests.support.rest.changes import CHANGES, apply, change
from tests.support.rest.client import NAMESPACE, Rest, snapshot_rows
from tests.support.topology import make_topic

DEFAULT = "/admin/v2/namespaces/public/default"
CLASSIC = "/admin/v2/persistent/public/default/orders"
PROTECT = {"changes": [change("orders", "deletionProtection", True)]}


@pytest.mark.core
@pytest.mark.parametrize("target", ["orders", ""], ids=["own", "inherited"])
def test_no_path_deletes_a_protected_topic(rest: Rest, client: Client, target: str) -> None:
    make_topic("older")
    assert rest.call("PUT", f"{CLASSIC}/partitions", 2).status_code == 204
    apply(change(target, "deletionProtection", True), change("older", "deletionProtection", False))
    client.force_login(User.objects.create_superuser("ada"))
    before = snapshot_rows()

    for path in (f"{NAMESPACE}/orders", CLASSIC, f"{CLASSIC}/partitions", DEFAULT):
        assert rest.error("DELETE", f"{path}?force=true") == (412, "topic_protected"), path
    assert rest.call("DELETE", "/admin/v2/tenants/public?force=true").status_code in {409, 412}

    page = reverse("admin:scalable_topic_delete", args=[rest.json(f"{NAMESPACE}/orders")["incarnation"]])
    assert client.post(page, {"post": "yes"}).status_code == 403
    assert snapshot_rows() == before

    apply(change("orders", "deletionProtection", False))
    assert rest.call("DELETE", f"{DEFAULT}?force=true").status_code == 204


def test_deletion_of_a_namespace_that_is_under_way_spares_a_protected_topic(rest: Rest) -> None:
    make_topic("kept")
    make_topic("orders")
    apply(change("kept", "deletionProtection", True))
    Namespace.objects.filter(tenant="public", name="default").update(deleting=True)

    assert rest.error("POST", CHANGES, PROTECT)[1] == "namespace_deleting"
    assert namespaces.finish_deletions() == []
    assert rest.json(f"{NAMESPACE}/kept")

    apply(change("kept", "deletionProtection", None))
    assert namespaces.finish_deletions() == ["public/default"]
