"""The `transactions` commands."""

from functools import partial

from tests.support.cli import Command


def test_begin_inspect_and_end(command: Command) -> None:
    run = partial(command, "-o", "json", "transactions")
    first, second = (run("begin", "--timeout", "10min").body["transactionId"] for _ in range(2))
    assert [row["transactionId"] for row in run("list").body] == [first, second]
    assert run("commit", first).body["state"] == "COMMITTED"
    assert run("abort", second).body == run("get", second).body
    assert run("commit", second).status != 0
    assert [row["abortReason"] for row in run("list", "--state", "aborted").body] == ["client"]
