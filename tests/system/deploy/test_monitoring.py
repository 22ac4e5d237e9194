"""Check the alert rules and the Grafana dashboard with promtool and against a running node."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from scalable.client import Admin
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.system.deploy.programs import find_program

pytestmark = pytest.mark.core

RULES = ROOT / "deploy/prometheus/scalable-topics.rules.yml"
DASHBOARD = ROOT / "deploy/grafana/scalable-topics.json"
METRIC = re.compile(r"\b(?:pulsar_scalable|scalable|process)_\w+")


def promtool(*arguments: str | Path) -> None:
    result = subprocess.run(
        [find_program("promtool"), *arguments], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def read_alerts() -> dict[str, str]:
    groups = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule["expr"] for group in groups for rule in group["rules"]}


def read_queries() -> list[str]:
    """Return the dashboard's queries, with a value for Grafana's interval."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    targets = [target for panel in panels if panel["type"] != "row" for target in panel["targets"]]
    return [target["expr"].replace("$__rate_interval", "1m") for target in targets]


@pytest.mark.slow
def test_alerts_are_valid_and_fire_in_their_scenarios() -> None:
    promtool("check", "rules", RULES)
    promtool("test", "rules", RULES.with_name("scalable-topics.test.yml"))


@pytest.mark.slow
def test_dashboard_queries_are_valid(tmp_path: Path) -> None:
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(read_queries())]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


def test_running_node_has_every_metric(live_node: LiveNode) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        types = dict(re.findall(r"^# TYPE (\w+) (\w+)$", admin.get_metrics(), re.MULTILINE))
    types |= {f"{name}_bucket": "counter" for name, kind in types.items() if kind == "histogram"}
    expressions = "\n".join([*read_alerts().values(), *read_queries()])

    assert set(METRIC.findall(expressions)) - types.keys() == set()
    assert {types[name] for name in re.findall(r"\b(?:rate|increase)\((\w+)", expressions)} == {"counter"}


def test_every_alert_has_a_documented_action() -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text()
    assert [alert for alert in read_alerts() if f"`{alert}`" not in page] == []
