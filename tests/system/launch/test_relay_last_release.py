"""A consumer with one address, while some nodes still run the last release."""

from pathlib import Path

import pytest

from launch.ports import free_port
from launch.processes.process import LaunchError
from launch.services import web_spec
from scalable.client import AsyncAdmin, AsyncStreamConsumer, ConnectionLost, connection
from tests.support.client.private_network import PRIVATE_HOST, LoadBalancer, hide_private_host
from tests.support.client.streams import fill, read
from tests.support.metrics import read_metric
from tests.support.processes import ProcessFactory, token
from tests.support.upgrades import with_code
from tools.bench.last_release import COMMIT, check_out

pytestmark = pytest.mark.nightly

TOPIC = "public/default/orders"
TOKEN = token("admin")


async def test_old_leader_accepts_a_relay_but_old_node_offers_none(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    try:
        check_out(COMMIT, tmp_path / "release")
    except LaunchError as error:
        pytest.skip(str(error))

    ports = free_port(), free_port()
    for port in ports:
        environment = {**service_environment, "SCALABLE_NODE_URL": f"http://{PRIVATE_HOST}:{port}"}
        processes.run(with_code(web_spec(port=port, environment=environment), tmp_path / "release"))
    leader_url, old_url = (f"http://127.0.0.1:{port}" for port in ports)
    new = processes.node()

    async with AsyncAdmin(new.url, TOKEN) as admin:
        await admin.create_topic(TOPIC)
    await fill(new, TOPIC, 0, 1)

    async with AsyncStreamConsumer(leader_url, TOPIC, "first", TOKEN):
        async with AsyncStreamConsumer(old_url, TOPIC, "redirected", TOKEN) as consumer:
            await read(consumer, 1)

        with hide_private_host("unresolved"):
            async with (
                LoadBalancer(old_url, old_url, old_url, new.url, new.url) as balancer,
                AsyncStreamConsumer(balancer.url, TOPIC, "relayed", TOKEN) as consumer,
            ):
                await read(consumer, 1)
                assert read_metric(new, "scalable_relayed_sockets") == 1

            monkeypatch.setattr(connection, "START_RETRY_SECONDS", 0)
            with pytest.raises(ConnectionLost, match=f"{PRIVATE_HOST}:{ports[0]}: .*not known.*cannot relay"):
                await AsyncStreamConsumer(old_url, TOPIC, "stuck", TOKEN).start()
