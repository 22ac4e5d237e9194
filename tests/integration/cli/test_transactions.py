"""The `transactions` commands."""

import io
from functools import partial

import pytest

from scalable.cli import changes
from scalable.client import Admin
from tests.support.cli import Command


def test_begin_inspect_and_end(command: Command) -> None:
    run = partial(command, "-o", "json", "transactions")
    first, second = (run("begin", "--timeout", "10min").body["transactionId"] for _ in range(2))
    assert [row["transactionId"] for row in run("list").body] == [first, second]
    assert run("commit", first).body["state"] == "COMMITTED"
    assert run("abort", second).body == run("get", second).body
    assert run("commit", second).status != 0
    assert [row["abortReason"] for row in run("list", "--state", "aborted").body] == ["client"]


@pytest.mark.nightly
def test_abort_asks_before_it_discards_messages(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = "public/default/aborted"
    with Admin() as admin:
        admin.create_topic(topic)
        transaction_id = admin.begin_transaction()["transactionId"]
        admin.publish_messages(topic, [{"value": "invoice"}], transaction_id=transaction_id)

        with monkeypatch.context() as terminal:
            terminal.setattr(changes, "is_interactive", lambda: True)
            terminal.setattr("sys.stdin", io.StringIO("n\n"))
            assert command("transactions", "abort", transaction_id).status == 130
        assert admin.get_transaction(transaction_id)["state"] == "OPEN"

        in_script = command("transactions", "abort", transaction_id)
        assert f"has written to topic://{topic}" in in_script.err
        assert admin.get_transaction(transaction_id)["state"] == "ABORTED"
