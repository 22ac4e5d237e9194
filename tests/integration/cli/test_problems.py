"""The `history` and `silences` commands."""

import json

import pytest

from tests.support.cli import Command
from tests.support.problems import Runs, finding

pytestmark = pytest.mark.usefixtures("transactional_db")
TOPIC = "public/default/orders"


@pytest.mark.nightly
def test_silence_a_problem_and_look_back_at_it(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = Runs(monkeypatch)
    command("topics", "create", TOPIC)
    command("settings", "set", TOPIC, "lagThreshold", "5s")
    runs.find(finding(TOPIC))

    options = ("--kind", "lag", "--subscription", "billing", "--for", "1d", "--note", "Retired")
    assert command("silences", "create", TOPIC, *options).status == 0
    assert "Retired" in command("silences", "list", "public").out
    assert "silenced" in command("problems", TOPIC).out

    (silence,) = json.loads(command("--output", "json", "silences", "list").out)
    assert command("silences", "end", str(silence["id"])).status == 0
    assert "No silences" in command("silences", "list").err

    runs.find()
    assert "lags" in command("history", "problems", TOPIC, "--window", "30d").out
    assert "Lag set to 5 seconds" in command("history", "changes", "public/default").out


@pytest.mark.nightly
def test_set_the_lag_threshold_of_a_subscription(command: Command) -> None:
    billing = ("--subscription", "billing")
    command("topics", "create", TOPIC)
    command("subscriptions", "create", TOPIC, *billing)

    assert "Lag of billing" in command("settings", "set", TOPIC, "lagThreshold", "5min", *billing).out
    assert "5 minutes" in command("settings", "get", TOPIC, *billing).out
    assert "5 minutes" not in command("settings", "get", TOPIC).out

    command("settings", "remove", TOPIC, "lagThreshold", *billing)
    assert "5 minutes" not in command("settings", "get", TOPIC, *billing).out
