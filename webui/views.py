"""Render the console's pages. Their ES modules load all data from the public API."""

from collections.abc import Callable, Mapping
from functools import wraps
from itertools import chain
from typing import Any, Protocol
from urllib.parse import urlencode

from django.conf import settings
from django.contrib.auth.decorators import login_required
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.shortcuts import redirect, render
from django.templatetags.static import static
from django.urls import reverse
from django.views.decorators.csp import csp_override

from webui import assets
from webui.pages import SIDEBAR, TOPIC_TABS, Page

View = Callable[..., HttpResponseBase]


class Viewer(Protocol):
    """The logged-in user. The page permission middleware provides it as `request.viewer`."""

    def can_open(self, page: str) -> bool: ...

    def is_set_up(self, page: str) -> bool: ...

    def list_refusals(self, path: str) -> Mapping[str, Mapping[str, object]]: ...

    def is_attached(self, path: str) -> bool: ...

    def to_json(self) -> dict[str, Any]: ...


def console_csp(view: View) -> View:
    """Extend the content security policy with blob images and this host's WebSockets."""

    @wraps(view)
    def wrapper(request: HttpRequest, **path: str) -> HttpResponseBase:
        # Some browsers do not match WebSocket URLs against 'self'.
        sockets = f"{'wss' if request.is_secure() else 'ws'}://{request.get_host()}"
        additions = {"img-src": ["blob:"], "connect-src": [sockets]}

        policy = {name: sources + additions.get(name, []) for name, sources in settings.SECURE_CSP.items()}
        return csp_override(policy)(view)(request, **path)

    return wrapper


def page_view(page: Page, *, directory: str = "pages") -> View:
    """Return a view that renders the page's template and loads its module, both from `directory`."""

    @login_required
    @console_csp
    def view(request: HttpRequest, **path: str) -> HttpResponse:
        shown = page.select_view(request.GET.get("view"))
        if shown.needs_topics and not settings.SCALABLE_TOPICS_ENABLED:
            return render(request, "webui/errors/topics_disabled.html", status=404)

        context = _shell_context(request, page, path) | _views_context(request, page, shown)
        if refusal := context["refusals"].get(page.needs):
            # Every second part of the hint is a command.
            context |= {"reason": refusal["reason"], "hint_parts": str(refusal["hint"]).split("`")}
            template = "webui/topic/refused.html"
        else:
            context["config"]["module"] = shown.slug
            template = f"webui/{directory}/{shown.slug}.html"

        response = render(request, template, context)
        # As a header, the rules need no inline script, which the content security policy forbids.
        response["Speculation-Rules"] = f'"{static("webui/speculation_rules.json")}"'
        return response

    return view


@login_required
def home(request: HttpRequest) -> HttpResponse:
    """Redirect to the overview of all namespaces, unless the link has a scope."""
    if not settings.SCALABLE_TOPICS_ENABLED:
        return render(request, "webui/errors/topics_disabled.html")
    return redirect(reverse("webui:overview", query=request.GET))


def favicon(request: HttpRequest) -> HttpResponse:
    return redirect(static("webui/icon.svg"))


def forbidden(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Deny access without revealing whether the resource exists (Django's handler403)."""
    return render(request, "webui/errors/forbidden.html", {"reason": str(exception)}, status=403)


def _viewer(request: HttpRequest) -> Viewer:
    viewer: Viewer = request.viewer  # type: ignore[attr-defined]
    return viewer


def _views_context(request: HttpRequest, page: Page, shown: Page) -> dict[str, Any]:
    """Link to the page's own views for its tabs, and to those of the other pages for the search."""
    scope = {"namespace": request.GET["namespace"]} if request.GET.get("namespace") else {}

    def link_views(entry: Page) -> list[tuple[Page, str]]:
        route = f"webui:{entry.slug}"
        return [(view, reverse(route, query={**scope, "view": view.slug})) for view in entry.views]

    other_views = []
    for entry in chain(*SIDEBAR.values()):
        if entry.views and entry != page and _viewer(request).can_open(entry.slug):
            other_views += link_views(entry)

    return {"view": shown, "views": link_views(page), "other_views": other_views}


def _shell_context(request: HttpRequest, page: Page, path: dict[str, str]) -> dict[str, Any]:
    """Return the context of the frame around every page: the sidebar, a topic's tabs and the script's config.

    The scope is the namespace that the user chose in the switcher. A page's path does not change the scope.
    """
    viewer = _viewer(request)
    topic = path.get("topic")
    scope = request.GET.get("namespace", "")
    query = {"namespace": scope} if scope else {}
    namespace = f"{path['tenant']}/{path['namespace']}" if path else ""
    shown_path = f"{namespace}/{topic}" if topic else namespace or scope
    refusals = viewer.list_refusals(shown_path)
    attached = viewer.is_attached(shown_path)
    tabs = TOPIC_TABS if topic else ()

    links = {}
    unused_links = {}
    for entry in chain(*SIDEBAR.values()):
        if not viewer.can_open(entry.slug):
            continue
        url = reverse(f"webui:{entry.slug}", query=query)
        if entry == page or viewer.is_set_up(entry.slug):
            links[entry] = url
        else:
            unused_links[entry] = url

    config = viewer.to_json() | {
        "root": reverse("webui:home"),
        "csrfCookie": settings.CSRF_COOKIE_NAME,
        "chartLibrary": static("webui/vendor/chart.js/dist/chart.umd.min.js"),
        "namespace": scope or None,
        "pageNamespace": namespace or None,
        "attached": attached,
        "refusals": refusals,
        "topic": f"{namespace}/{topic}" if topic else None,
    }

    return {
        "page": page,
        "attached": attached,
        "refusals": refusals,
        "topic": topic,
        "tenant": path.get("tenant"),
        "namespace": namespace,
        "scope": scope,
        "scope_parts": scope.split("/"),
        "scope_query": f"?{urlencode(query)}" if query else "",
        "section": "topics" if topic else page.section or page.slug,
        "sidebar": {
            heading: [(entry, links[entry]) for entry in entries if entry in links]
            for heading, entries in SIDEBAR.items()
        },
        "unused": unused_links.items(),
        "tabs": [(tab, reverse(f"webui:topic-{tab.slug}", kwargs=path, query=query)) for tab in tabs],
        "config": config,
        "fingerprint": assets.fingerprint(),
    }
