"""The admin site's sidebar. The `UNFOLD` setting refers to this module."""

from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.urls import reverse

SECTIONS = {
    "Topics": (
        ("Topics", "layers", "scalable_topic"),
        ("Segments", "account_tree", "scalable_segment"),
        ("Subscriptions", "inbox", "scalable_subscription"),
        ("Consumers", "cable", "scalable_consumerregistration"),
        ("Operations", "call_split", "scalable_operation"),
    ),
    "Administration": (
        ("Nodes", "dns", "scalable_node"),
        ("Tenants", "folder", "scalable_tenant"),
        ("Users", "person", "auth_user"),
        ("Grants", "lock_open", "scalable_grant"),
        ("Tokens", "key", "scalable_servicetoken"),
        ("Audit log", "history", "scalable_auditevent"),
    ),
}
"""The title, Material Symbols icon and model of each link."""


def sidebar(request: HttpRequest) -> list[dict[str, Any]]:
    console = {"title": "Back to the console", "icon": "arrow_back", "link": reverse("webui:home")}
    sections = [
        {"title": heading, "items": [_link(*entry) for entry in entries]}
        for heading, entries in SECTIONS.items()
        if settings.SCALABLE_TOPICS_ENABLED or heading != "Topics"
    ]
    return [{"items": [{**console, "active": False}]}, *sections]


def _link(title: str, icon: str, model: str) -> dict[str, str]:
    return {"title": title, "icon": icon, "link": reverse(f"admin:{model}_changelist")}
