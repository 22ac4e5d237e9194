"""Authorization of console pages."""

import re
from html import unescape
from urllib.parse import parse_qs, urlsplit

import pytest
from django.contrib.auth.models import User
from django.test import Client, override_settings
from django.test.utils import override_script_prefix

from scalable.api.middleware.page_permissions import PAGE_PERMISSIONS, PUBLIC_PAGES
from scalable.domain.access import Scope
from scalable.models.attached import AttachedCluster
from scalable.services.access import grants
from tests.support.rest.client import NAMESPACE, Rest
from webui import bundle
from webui.urls import urlpatterns as pages

PATHS = {
    str(page.name): "/"
    + str(page.pattern)
    .replace("<str:tenant>", "public")
    .replace("<str:namespace>", "default")
    .replace("<str:topic>", "nothing")
    for page in pages
}
SUPERUSER_PAGES = {"cluster", "access", "audit", "migrations", "pulsar"}
GRANTED = {"producer": "produce", "consumer": "consume", "reader": "lookup", "owner": "admin"}


def test_every_page_declares_a_permission() -> None:
    assert set(PATHS) == set(PAGE_PERMISSIONS) | PUBLIC_PAGES


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(PAGE_PERMISSIONS))
def test_page_authorization(db: None, name: str) -> None:
    for role, action in GRANTED.items():
        scope = Scope("public", "default")
        grants.grant(scope=scope, role=f"user:{role}", actions=[action], actor="test")
    for caller in (*GRANTED, "outsider", "superuser"):
        user = User.objects.create_user(caller, is_superuser=caller == "superuser")
        client = Client()
        client.force_login(user)
        needs_grant = name == "namespace" or name.startswith("topic-")
        denied = name in SUPERUSER_PAGES or (needs_grant and caller == "outsider")
        allowed = caller == "superuser" or not denied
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


def test_topic_pages_explain_that_topics_are_disabled(admin_client: Client) -> None:
    with override_settings(SCALABLE_TOPICS_ENABLED=False):
        assert admin_client.get("/cluster").status_code == 200
        assert admin_client.get("/cluster?view=tasks").status_code == 200
        for path, status in (("/topics", 404), (PATHS["topic-overview"], 404), ("/", 200)):
            response = admin_client.get(path)
            assert response.status_code == status
            assert "Topics are disabled" in response.text


def test_pages_keep_the_path_prefix_and_a_strict_csp(admin_client: Client) -> None:
    with override_script_prefix("/prefix/"), override_settings(STATIC_URL="/prefix/static/"):
        for name in PAGE_PERMISSIONS.keys() - {"home"}:
            response = admin_client.get(PATHS[name])
            assert set(re.findall(r'(?:href=|src=|action=|"root": )"/(\w*)', response.text)) == {"prefix"}, (
                name
            )
            assert "unsafe" not in response["Content-Security-Policy"]


def test_sidebar_hides_features_that_are_not_set_up(admin_client: Client, rest: Rest) -> None:
    def list_links(client: Client, path: str = "/topics") -> list[set[str]]:
        """Return the optional pages in the sidebar's main list, and in its list of features to set up."""
        main, _, more = client.get(path).text.partition("Set up more features")
        return [
            set(re.findall('data-page="(Transactions|Replication|Pulsar clusters|Migrations)"', part))
            for part in (main, more)
        ]

    user = Client()
    user.force_login(User.objects.create_user("reader"))
    assert list_links(user) == [set(), set()]
    assert list_links(admin_client) == [
        set(),
        {"Transactions", "Replication", "Pulsar clusters", "Migrations"},
    ]
    assert list_links(admin_client, "/migrations")[0] == {"Migrations"}
    AttachedCluster.objects.create(name="east", admin_url="http://east", mode="observe")
    rest.call("POST", "/admin/v2/transactions", {})
    assert list_links(user) == [{"Transactions"}, set()]
    assert list_links(admin_client) == [{"Transactions", "Pulsar clusters"}, {"Replication", "Migrations"}]


@pytest.mark.parametrize("scope", [[], ["acme/shop"]])
def test_links_of_a_page_keep_the_scope(admin_client: Client, scope: list[str]) -> None:
    for name in PAGE_PERMISSIONS:
        response = admin_client.get(PATHS[name], {"namespace": scope}, follow=True)
        assert response.context["config"]["namespace"] == next(iter(scope), None), name

        links = re.findall(r'<a [^>]*href="([^"]+)"[^>]* data-page=', response.text)
        scopes = [parse_qs(urlsplit(unescape(link)).query).get("namespace", []) for link in links]
        assert links
        assert scopes == [scope] * len(links), name


def test_static_files_are_cached_only_under_their_own_fingerprint(admin_client: Client) -> None:
    script = re.findall(r'src="(/static/webui-\w+/built/console.js)"', admin_client.get("/topics").text)[0]
    current = admin_client.get(script)
    other_version = admin_client.get(re.sub(r"webui-\w+", "webui-0123456789ab", script))
    assert "immutable" in current["Cache-Control"]
    assert other_version["Cache-Control"] == "no-store"
    assert current.getvalue() == other_version.getvalue()
    missing = admin_client.get(f"{script}x")
    assert (missing.status_code, missing["Cache-Control"]) == (404, "no-store")


def test_one_stylesheet_has_the_icons_of_the_scripts(admin_client: Client) -> None:
    (link,) = re.findall(r'href="(/icons/[^"]+)"', admin_client.get("/topics").text)
    response = admin_client.get(link)
    sources = "".join(path.read_text() for path in bundle.SOURCES.glob("js/**/*.js"))

    used = set(re.findall(r'\bicon(?:: |\()"([^"]+)"', sources))
    assert "send" in used
    assert used <= set(re.findall(r'data-icon="([^"]+)"', response.text))
    assert "immutable" in response["Cache-Control"]
    assert admin_client.get("/icons/0123456789ab.css")["Cache-Control"] == "no-store"
