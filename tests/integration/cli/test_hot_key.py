"""What an operator sees if one key overloads a topic with the default policy."""

from scalable.client import Producer
from scalable.services.diagnosis.runs import diagnose
from tests.support.cli import Command
from tests.support.scaling import evaluate_at_rate, record_history


def test_hot_key_causes_no_split_and_is_named_only_to_readers(
    transactional_db: None, command: Command
) -> None:
    command("topics", "create", "hot")
    with Producer(topic="hot") as producer:
        producer.send("acme-corp", "order")
    record_history("hot", [35_000], busy_parts=1)
    evaluate_at_rate("hot", 35_000)
    diagnose()
    assert command("-o", "json", "operations", "list", "hot").body == []
    for name in ("decisions", "preview"):
        assert "so a split would not help" in command("autoscale", name, "hot").text
    assert "'acme-corp'." in command("problems", "public/default/hot").text

    token = command("-o", "json", "tokens", "issue", "viewer", "--ttl", "1h").body["token"]
    command("permissions", "grant", "public/default", "viewer", "lookup")
    hidden = command("--token", token, "problems", "public/default/hot").text
    assert "Segment #0 is overloaded" in hidden
    assert "acme-corp" not in hidden
