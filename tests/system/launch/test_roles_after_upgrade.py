"""Each role calls every endpoint of the last release's real node, and every endpoint after the upgrade.

Most requests are incomplete, so this finds who gets past the authorization, and what the responses show.
"""

import json
from collections import defaultdict

import httpx
import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from launch.processes.process import ROOT
from scalable.client import Admin
from scalable.domain.errors import Forbidden
from tests.support.upgrades import check_out_or_skip, empty_database, run_command, serve
from tools.bench.last_release import COMMIT
from tools.sandbox import token

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(900)]

NAMESPACE = "public/default"
TOPIC = f"{NAMESPACE}/nothing"
"""The topic in the endpoints' sample paths. Its subscription `s` belongs to none of the roles."""
HIDDEN_TENANT, MESSAGE_KEY = "classified", "confidential"
ON_NAMESPACE = ("lookup", "read", "produce", "consume", "replicate", "admin")
"""Each of these roles has the permission of its name."""
ROLES = ("outsider", "monitor", "other tenant", *ON_NAMESPACE, "topic admin", "tenant admin")
LIST_REQUESTS = """
import json
from scalable.api.ws.routing import endpoints
from tests.support.rest.endpoints import ENDPOINTS, _path

requests = [(name, method, path) for name, (method, path, _) in ENDPOINTS.items()]
print(json.dumps(requests + [(path, "WEBSOCKET", path) for path in map(_path, endpoints)]))
"""
ARGUMENTS = {
    "disconnectConsumer": {"params": {"consumer": "pod", "registeredAtMs": 1_800_000_000_000}},
}
"""Only a complete request reaches the check of the subscription's roles."""

NAMESPACE_ADMINS = {"admin", "tenant admin"}
ADMINS = NAMESPACE_ADMINS | {"topic admin"}
CONSUMERS = ADMINS | {"consume"}
GAINS = {
    "cancelQueueJobs": CONSUMERS,
    "deadLetterBlockedKey": CONSUMERS,
    "deadLetterQueueJobs": CONSUMERS,
    "inspectMessages": CONSUMERS | {"read"},
    "listQueueJobs": ADMINS | set(ON_NAMESPACE),
    "listUnfinishedUploads": ADMINS | {"produce"},
    "runQueueJobs": CONSUMERS,
    # These show each caller only what its own grants cover.
    "exportPeriodReport": set(ROLES),
    "getPeriodReport": set(ROLES),
    "listTemporaryGrants": set(ROLES),
}
"""The roles that can do something new, by endpoint. The changelog must name each."""
REMOVED = {"setRateLimit", "removeRateLimit"}


def test_no_role_can_do_more_than_the_changelog_says(sandbox, tmp_path):
    release = check_out_or_skip(COMMIT, tmp_path / "release")

    with empty_database(sandbox) as environment:
        with serve(release, sandbox, environment) as url:
            grant_roles(url)
            before = find_abilities(url, list_requests(release, environment))
        with serve(ROOT, sandbox, environment) as url:
            after = find_abilities(url, list_requests(ROOT, environment))

    # The requests tell the roles apart.
    assert before["split"] == ADMINS
    assert before[f"browseMessages shows {MESSAGE_KEY}"] == ADMINS | {"read", "consume"}
    assert before[f"/ws/v2/scalable/produce/{TOPIC}"] == ADMINS | {"produce"}

    gains = subtract(after, before)
    differences = {
        "gained": subtract(gains, GAINS),
        "not gained": subtract(GAINS, gains),
        "lost": subtract({name: roles for name, roles in before.items() if name not in REMOVED}, after),
    }
    assert not any(differences.values()), str(differences)


def test_last_release_takes_inspect_for_lookup(sandbox, tmp_path):
    release = check_out_or_skip(COMMIT, tmp_path / "release")
    fields = {"target": TOPIC, "setting": "visibleFields", "new": ["key"]}

    with empty_database(sandbox) as environment:
        with serve(ROOT, sandbox, environment) as url, Admin(url, token("admin")) as admin:
            restore_topic(admin)
            admin.grant_on_topic(TOPIC, "support", ["inspect"])
            assert admin.apply_changes([fields])["complete"]

        with serve(release, sandbox, environment) as url:
            with Admin(url, token("support")) as support:
                assert [grant["permissions"] for grant in support.get_identity()["grants"]] == [["lookup"]]
                with pytest.raises(Forbidden):
                    support.browse_messages(TOPIC)
            with Admin(url, token("admin")) as admin:
                assert admin.list_topic_changes(TOPIC)
                assert "inspect" not in str(admin.export_config(NAMESPACE))

        with serve(ROOT, sandbox, environment) as url, Admin(url, token("support")) as support:
            assert support.inspect_messages(TOPIC)["messages"][0]["key"] == MESSAGE_KEY


def list_requests(code, environment):
    """Return the name, the method and a path of each of a version's endpoints."""
    arguments = ("shell", "--no-imports", "-c", LIST_REQUESTS)
    status, output = run_command(*arguments, directory=code, environment=environment)
    assert status == 0, output
    return json.loads(output)


def grant_roles(url):
    with Admin(url, token("admin")) as admin:
        for permission in ON_NAMESPACE:
            admin.grant_on_namespace(NAMESPACE, get_role(permission), [permission])
        admin.grant_on_installation(get_role("monitor"), ["metrics"])
        admin.grant_on_tenant("public", get_role("tenant admin"), ["admin"])
        admin.create_tenant("elsewhere", admin_roles=[get_role("other tenant")])

        admin.create_webhook(HIDDEN_TENANT, f"{url}/hook")
        admin.create_tenant(HIDDEN_TENANT)
        admin.create_namespace(f"{HIDDEN_TENANT}/plans")
        admin.create_topic(f"{HIDDEN_TENANT}/plans/orders")
        admin.create_subscription(f"{HIDDEN_TENANT}/plans/orders", "s")


def get_role(name):
    """The role `admin` itself is a superuser."""
    return f"the {name}"


def restore_topic(admin):
    admin.create_topic(TOPIC, exist_ok=True)
    admin.delete_topic(TOPIC, force=True)

    admin.create_topic(TOPIC)
    admin.grant_on_topic(TOPIC, get_role("topic admin"), ["admin"])
    admin.create_subscription(TOPIC, "s", roles=["somebody else"])
    admin.publish_messages(TOPIC, [{"key": MESSAGE_KEY, "value": "1"}])


def find_abilities(url, requests):
    """Return the roles that may call each endpoint, and those to which it shows a secret."""
    abilities = defaultdict(set)
    with Admin(url, token("admin")) as admin, httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
        restore_topic(admin)

        for name, method, path in requests:
            for role in ROLES:
                headers = {"Authorization": f"Bearer {token(get_role(role))}"}
                if method == "WEBSOCKET":
                    if can_connect(url.replace("http", "ws", 1) + path, headers):
                        abilities[name].add(role)
                    continue

                response = http.request(method, path, headers=headers, **ARGUMENTS.get(name, {}))
                assert response.status_code not in {401, 429, 500}, f"{role}, {name}: {response.text}"
                if response.status_code != 403:
                    abilities[name].add(role)
                for secret in (HIDDEN_TENANT, MESSAGE_KEY):
                    if secret in response.text:
                        abilities[f"{name} shows {secret}"].add(role)

                if response.is_success and method != "GET":
                    restore_topic(admin)
    return abilities


def can_connect(url, headers):
    try:
        with connect(url, additional_headers=headers, proxy=None):
            return True
    except InvalidStatus as error:
        return error.response.status_code != 403


def subtract(abilities, others):
    differences = {name: roles - others.get(name, set()) for name, roles in abilities.items()}
    return {name: roles for name, roles in differences.items() if roles}
