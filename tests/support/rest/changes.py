"""Preview and apply lists of changes in `public/default`."""

from typing import Any

from tests.support.rest.client import Rest

CHANGES = "/admin/v2/configuration/changes"


def change(topic: str, setting: str, new: object, **fields: object) -> dict[str, Any]:
    """An empty `topic` stands for the namespace."""
    return {"target": f"public/default/{topic}".rstrip("/"), "setting": setting, "new": new, **fields}


def rate_limit(topic: object, subscription: str, messages_per_second: object) -> dict[str, Any]:
    """`topic` is a full name."""
    return {
        "target": str(topic),
        "subscription": subscription,
        "setting": "rateLimit",
        "new": messages_per_second,
    }


def preview(*changes: object, role: str = "admin") -> Any:
    response = Rest(role).call("POST", f"{CHANGES}?preview=true", {"changes": changes})
    assert response.status_code == 200, response.content
    return response.json()


def apply(*changes: object, role: str = "admin") -> Any:
    response = Rest(role).call("POST", CHANGES, {"changes": changes, "allowDisruption": True})
    assert response.status_code == 200, response.content
    return response.json()


def statuses(report: Any) -> list[str]:
    return [outcome["status"] for outcome in report["changes"]]
