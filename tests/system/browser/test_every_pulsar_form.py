"""The trials of `test_every_form.py`, for the forms that need Pulsar."""

from dataclasses import replace

import httpx
import pytest
from playwright.async_api import expect

from scalable.domain.names import TopicName
from tests.support.attached import poll
from tests.support.form_trials import Attempt, Form
from tests.support.migration import advance, new_source
from tests.support.native_topics import network
from tests.support.ws.peers import run_sync
from tests.system.browser.test_attached_obstacles import refresh, topic

__all__ = ["topic"]

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar, pytest.mark.timeout(900)]

CLUSTER = "scalable-attachments/prod"


@pytest.fixture
def live_node(processes, pulsar_cluster):
    return processes.node(**pulsar_cluster.environment)


async def test_attached_cluster(trials, pulsar_cluster, pulsar_namespace, closed_url):
    edit, mirrors = ["Change", "Edit"], f"pulsar.prod.{pulsar_namespace}"
    attachment = {"cluster": "prod", "adminUrl": pulsar_cluster.admin_url, "namespaces": pulsar_namespace}
    with pulsar_cluster.admin() as admin:
        admin.request("PUT", f"scalable/{pulsar_namespace}/orders")
        for name in ("carts", "views"):
            admin.request("PUT", f"persistent/{pulsar_namespace}/{name}/partitions", json=2)
    other_namespace = pulsar_cluster.create_namespace()

    await trials.run(
        Form(
            "/pulsar",
            ["Attach cluster"],
            attachment,
            (CLUSTER, pulsar_namespace),
            bad=[({"adminUrl": "pulsar"}, "It must be an http"), ({"adminUrl": closed_url}, "failed")],
            again=Attempt("in use"),
            late=Attempt("in use"),
        ),
        Form(
            "/pulsar",
            edit,
            {"[value=topics]": True},
            (CLUSTER, r'"allows":\[(?!.*policies)'),
            bad=[({"namespaces": f"{pulsar_namespace}x"}, "Pulsar has no namespace")],
            again=Attempt(values={"[value=migrations]": True}),
            late=Attempt("has changed it", {"[value=policies]": True}),
        ),
        Form(
            f"/topics/{mirrors}/orders",
            ["css=button.pill[aria-haspopup=dialog]"],
            {"mode": "observe"},
            again=Attempt(values={"mode": "inherit"}),
            late=Attempt("has changed it"),
            prepare=poll,
        ),
        Form(
            f"/topics?kind=classic&topic={mirrors}/carts",
            ["Migrate…"],
            result=("scalable-migrations", "views"),
            again=Attempt(page=f"/topics?kind=classic&topic={mirrors}/views"),
            late=Attempt("refused"),
            navigates=True,
        ),
        Form(
            "/migrations",
            ["carts > Cancel…"],
            again=Attempt(opens=["views > Cancel…"]),
            late=Attempt("it is cancelled"),
            result=("scalable-migrations", "^(?!.*PREPARING)"),
        ),
    )

    # Removing a namespace names what goes, and needs the cluster's name.
    console = trials.console
    dialog = console.page.get_by_role("dialog")
    await console.open("/pulsar")
    for name in edit:
        await console.page.get_by_role("button", name=name, exact=True).click()
    await dialog.get_by_label("Namespaces").fill(other_namespace)
    await expect(dialog).to_contain_text(f"This removes {pulsar_namespace} (1 topic).")
    await dialog.get_by_role("button", name="Save").click()
    await expect(dialog).to_contain_text('The text does not match "prod".')
    await console.screenshot("remove-namespace")
    assert console.call("GET", CLUSTER)["namespaces"] == [pulsar_namespace]

    await trials.run(
        Form(
            "/pulsar",
            edit,
            {"namespaces": other_namespace},
            (CLUSTER, other_namespace),
            late=Attempt("has changed it", {"namespaces": ""}),
        ),
        Form("/pulsar", ["Change", "Detach"], result=(CLUSTER, "DETACHING|404")),
    )


async def test_copying_migration(trials, pulsar_cluster):
    target = TopicName.resolve("copy")
    with new_source(pulsar_cluster) as source:
        source.request("PUT", "/partitions", 2)
        await run_sync(source.send, range(4))
        cut_over = ["default/copy > Cut over…"]

        await trials.run(
            Form(
                "/migrations",
                ["Copy a topic here"],
                {"topic": target.path, "source": source.name},
                ("scalable-migrations", "default/copy"),
                bad=[({"source": f"{source.name}x"}, ""), ({"segments": "99999"}, "")],
                again=Attempt("refused"),
                late=Attempt("refused"),
            ),
            Form(
                "/migrations",
                cut_over,
                {"accept0": True},
                ("scalable-migrations", "CANCELLED"),
                bad=[({"accept0": False}, "")],
                prepare=lambda: advance(target),
                again=Attempt(opens=["default/copy > Cancel…"]),
                late=Attempt("refused"),
            ),
        )


async def test_blocked_migrations(trials, pulsar_cluster):
    def block(source, name):
        with source.producer() as producer:
            producer.send(b"", partition_key="k" * 70_000)
        trials.console.call("POST", f"scalable/public/default/{name}/migrate", {"source": source.name})
        advance(TopicName.resolve(name))

    with new_source(pulsar_cluster) as source:
        for name in ("carts", "views"):
            await run_sync(block, replace(source, name=f"{source.name}-{name}"), name)

        await trials.run(
            Form(
                "/migrations",
                ["default/carts > Resume…"],
                result=("scalable-migrations", '^(?!.*"blocked":true).*"blocked":false'),
                again=Attempt(opens=["default/views > Resume…"]),
                late=Attempt("Cannot resume"),
            )
        )


async def test_missing_cursors_and_upgrade_confirmation(trials, topic, monkeypatch):
    monkeypatch.setattr("scalable.domain.attached.cursors.CONFIRMATION_MS", 0)
    trials.console.call("POST", CLUSTER, {"allows": ["subscriptions"]})
    topic.leave_backlog()
    topic.call("POST", "/split/0")
    topic.publish(1, 3)
    topic.delete_cursor("billing", 1)
    await refresh(topic)

    await trials.run(
        Form(
            f"/topics/pulsar.prod.{topic.path}",
            ["css=:text('has no cursor in segment 1')", "Create cursors…"],
            again=Attempt(opens=["Create cursors…"]),
        )
    )
    assert topic.backlogs()["billing"] == {0: 5, 1: 3, 2: 0}

    with network(lambda method, path, call: httpx.Response(200, json=[]) if path == "brokers" else call()):
        await refresh(topic)
    await trials.run(
        Form(
            "/pulsar",
            ["Confirm…"],
            result=(f"{CLUSTER}#brokersUpgraded", "true"),
            again=Attempt(opens=["Change", "Withdraw the upgrade confirmation"]),
        )
    )
