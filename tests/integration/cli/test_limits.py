"""The `limits` commands."""

import pytest

from tests.support.cli import Command


@pytest.mark.nightly
def test_set_show_and_restore_limits(command: Command) -> None:
    def read() -> dict[str, int | None]:
        found = command("-o", "json", "limits", "get", "public").body["limits"]
        return {name: each["limit"] for name, each in found.items() if not each["isDefault"]}

    assert command("limits", "set", "public", "topics=5", "grants=unlimited", "storageBytes=2KiB").status == 0
    assert read() == {"topics": 5, "grants": None, "storageBytes": 2_048}
    assert "unlimited" in command("limits", "get", "public").out
    assert command("limits", "set", "public", "topics=many").status == 2
    command("limits", "remove", "public", "--only", "storageBytes", "--only", "grants")
    assert read() == {"topics": 5}
    command("limits", "remove", "public")
    assert read() == {}
