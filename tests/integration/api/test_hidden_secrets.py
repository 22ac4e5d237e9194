"""No endpoint or socket shows a role with the inspect permission a secret that messages contain."""

import base64
from contextlib import suppress
from datetime import timedelta

import pytest
from django.db.models import F
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from scalable.api.ws.routing import endpoints as sockets
from scalable.domain.access import Permission
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.models import Node
from scalable.services.access.authorization import mint_token
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from scalable.wire.frames import PROTOCOL_VERSION, SUBPROTOCOL, Hello, encode
from tests.support import plain_http
from tests.support.rest.changes import apply, change
from tests.support.rest.endpoints import ENDPOINTS, _path
from tests.support.rest.masking import make_inspected, publish, read_values
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys

pytestmark = [pytest.mark.essential, pytest.mark.slow]

SECRET = "secret"
"""`block_keys` also puts this word into a key's error."""
TOPIC = "nothing"
"""The topic in the sample paths. Their subscription is `s`."""
DEAD_LETTERS = f"{TOPIC}-s-DLQ"
QUERIES = {"decode": "true", "key": "guess", "heads": "true", "preview": "true", "visibleFields": "key"}
"""An endpoint is called without a query, and with each of these parameters that it takes."""


def plant_secrets(live_node):
    apply(change("", "visibleFields", ["value.id", "value.items", "properties.region"]))
    properties = {"region": "eu", "mail": SECRET, SECRET: "name"}
    origin = {"original-topic": f"topic://public/default/{TOPIC}", "original-subscription": "s"}
    values = [
        {"value": {"id": 1, "name": SECRET, SECRET: 1, "items": [{SECRET: SECRET}]}},
        {"value": f'{{"id": "{SECRET}'},
        {"valueBase64": base64.b64encode(SECRET.encode() * 2 + b"\xff").decode()},
    ]
    for topic, extra in ((TOPIC, {}), (DEAD_LETTERS, origin | {"failure-reason": f"KeyError: {SECRET}"})):
        make_inspected(topic)
        publish(topic, *({"key": SECRET, "properties": properties | extra, **value} for value in values))

    group = Group(topics.read(TopicName.resolve(TOPIC)), exclusive=False)
    group.join("a")
    block_keys(group, [SECRET])
    # The group's leader is no process, so no request may be forwarded to it.
    leader = Node.objects.filter(pk=group.leader.node_id)
    leader.update(url=live_node.url, heartbeat_at=F("heartbeat_at") - timedelta(hours=1))
    collect_stats()
    runs.diagnose()


def has_secret(content):
    encodings = (SECRET.encode(), base64.b64encode(SECRET.encode()), SECRET.encode().hex().encode())
    return any(encoding in content for encoding in encodings)


def call_endpoints(node, role, topic, *, only_reads=False):
    """Return the endpoints that show the secret."""
    headers = {"Authorization": f"Bearer {mint_token(role=role)}"}
    leaking = set()
    for name, (method, path, endpoint) in ENDPOINTS.items():
        # The API's description uses the word itself.
        if "openapi" in path or (only_reads and not endpoint.reads_messages):
            continue

        taken = [field for field in endpoint.query.__struct_encode_fields__ if field in QUERIES]
        for query in ({}, *({field: QUERIES[field]} for field in taken)):
            response = plain_http.request(
                method, node.url + path.replace(TOPIC, topic), params=query, headers=headers, timeout=60
            )
            assert response.status_code not in {401, 429, 500}, (name, response.content)
            if has_secret(response.content):
                leaking.add(name)
    return leaking


def read_socket(node, path):
    """Return the refusal or the first frame, and whether the socket was opened."""
    headers = {"Authorization": f"Bearer {mint_token(role='support')}"}
    url = node.socket_url + path
    try:
        with connect(url, additional_headers=headers, subprotocols=[SUBPROTOCOL], proxy=None) as socket:
            with suppress(ConnectionClosed):
                socket.send(encode(Hello(protocol=PROTOCOL_VERSION)))
                return str(socket.recv(timeout=60)).encode(), True
            return b"", True
    except InvalidStatus as refusal:
        return bytes(refusal.response.body), False


def test_secret_appears_in_no_response(live_node):
    plant_secrets(live_node)

    # The secret is where the search would find it.
    shown_to_admin = call_endpoints(live_node, "admin", TOPIC, only_reads=True)
    assert {"browseMessages", "listBlockedKeys", "getHotKeys", "peek"} <= shown_to_admin
    assert "countFailureReasons" in call_endpoints(live_node, "admin", DEAD_LETTERS, only_reads=True)

    opened = set()
    for topic in (TOPIC, DEAD_LETTERS):
        assert sorted(read_values(topic)) == ['{"id":1}', "{}", "{}"]
        assert call_endpoints(live_node, "support", topic) == set()

        for path in map(_path, sockets):
            content, is_open = read_socket(live_node, path.replace(TOPIC, topic))
            assert not has_secret(content), path
            if is_open:
                opened.add(path.split("/")[4])

    assert opened <= {"lookup", "topics", "producers"}, "Check that the new socket delivers no messages."


def test_inspect_opens_one_endpoint():
    opened = [
        name for name, (_, _, endpoint) in ENDPOINTS.items() if endpoint.permission is Permission.INSPECT
    ]

    assert opened == ["inspectMessages"]
