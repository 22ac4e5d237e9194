"""The `quotas` commands."""

import pytest

from tests.support.cli import Command


@pytest.mark.nightly
def test_remove_one_limit_or_all(command: Command) -> None:
    command("quotas", "set", "public/default", "--storage", "1GiB", "--message-ttl", "1min")
    for options, remaining in ((["--only", "storageBytes"], {"messageTtlSeconds": 60}), ([], {})):
        assert command("quotas", "remove", "public/default", *options).status == 0
        assert command("-o", "json", "quotas", "get", "public/default").body["quota"] == remaining
