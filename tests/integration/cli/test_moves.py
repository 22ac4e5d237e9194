"""A superuser moves a topic with the CLI, or with Pulsar's `unload`."""

import pytest

from scalable.client import Admin
from tests.support import plain_http
from tests.support.cli import Command, Result
from tests.support.processes import ProcessFactory, token

TOPIC = "public/default/orders"


@pytest.mark.nightly
def test_move_by_url_by_id_and_by_unloading(processes: ProcessFactory, offline_command: Command) -> None:
    def move(*options: str, role: str = "admin") -> Result:
        connection = ("--url", first.url, "--token", token(role), "--output", "json")
        return offline_command(*connection, "topics", "move", TOPIC, *options)

    def find_leader() -> str | None:
        return admin.get_stats(TOPIC)["controllerBroker"]

    first = processes.node()
    with Admin(first.url, first.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.grant_on_topic(TOPIC, "owner", ["admin"])
        assert move(role="owner").error["code"] == "forbidden"
        assert move().error["code"] == "move_refused"
        assert move("--node", "http://elsewhere").error["code"] == "node_not_found"

        second = processes.node()
        leader = move("--node", f"{second.url}/").body
        assert leader["url"] == find_leader() == second.url

        unload_url = f"{first.url}/admin/v2/persistent/{TOPIC}/unload"
        assert plain_http.request("PUT", unload_url, headers=first.headers, timeout=60).status_code == 204
        assert find_leader() == first.url

        assert move("--node", leader["nodeId"]).body == leader
        event = admin.list_audit_events(action="topic.move")[0]
        assert (event["before"], event["after"]) == ({"node": first.url}, {"node": second.url})
