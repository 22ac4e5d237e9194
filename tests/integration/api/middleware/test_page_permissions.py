"""Authorization of dashboard pages."""

import re

import pytest
from django.contrib.auth.models import User
from django.test import Client

from scalable.api.middleware.page_permissions import PAGE_PERMISSIONS, PUBLIC_PAGES
from scalable.domain.access import Scope
from scalable.services.access import grants
from tests.support.rest.client import NAMESPACE, Rest
from webui.urls import urlpatterns as pages

PATHS = {
    str(page.name): "/"
    + str(page.pattern)
    .replace("<str:tenant>", "public")
    .replace("<str:namespace>", "default")
    .replace("<str:topic>", "nothing")
    for page in pages
}
GRANTED = {"producer": "produce", "consumer": "consume", "reader": "lookup", "owner": "admin"}


def test_every_page_declares_a_permission() -> None:
    assert set(PATHS) == set(PAGE_PERMISSIONS) | PUBLIC_PAGES


@pytest.mark.parametrize("name", sorted(PAGE_PERMISSIONS))
def test_page_authorization(db: None, name: str) -> None:
    for role, action in GRANTED.items():
        scope = Scope("public", "default")
        grants.grant(scope=scope, role=f"user:{role}", actions=[action], actor="test")
    for caller in (*GRANTED, "outsider", "superuser"):
        user = User.objects.create_user(caller, is_superuser=caller == "superuser")
        client = Client()
        client.force_login(user)
        visible = {"home", "topics"} | ({"topic", "namespace"} if caller != "outsider" else set())
        allowed = caller == "superuser" or name in visible
        assert client.get(PATHS[name]).status_code in ({200, 302} if allowed else {403}), caller
    response = Client().get(PATHS[name])
    assert (response.status_code, response["Location"].partition("?")[0]) == (302, "/login")


def test_forbidden_page_does_not_reveal_existence(rest: Rest) -> None:
    rest.call("PUT", f"{NAMESPACE}/there")
    client = Client()
    client.force_login(User.objects.create_user("outsider"))
    there, nothing = (client.get(f"/topics/public/default/{name}") for name in ("there", "nothing"))
    assert (there.status_code, nothing.status_code) == (403, 403)
    hidden = re.compile(rb'name="csrfmiddlewaretoken" value="[^"]+"')
    assert hidden.sub(b"", there.content) == hidden.sub(b"", nothing.content)
