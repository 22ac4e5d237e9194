"""A program that fills an installation, and prints as JSON what it has stored and acknowledged.

It uses only what the SDK has had since 0.3. `tests/system/launch/test_old_data.py` runs it with old releases.
"""

import json
import sys
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any

import scalable.client
from scalable.client import (
    Admin,
    CheckpointConsumer,
    Producer,
    QueueConsumer,
    Serializer,
    StreamConsumer,
    TransactionClient,
)

TENANT = "acme"
NAMESPACE = f"{TENANT}/shop"
ORDERS, REMINDERS, CUSTOMERS = (f"{NAMESPACE}/{name}" for name in ("orders", "reminders", "customers"))
TOPIC_PROPERTIES = {"team": "Zürich"}
GRANTS = {
    (TENANT, "auditor"): ["read"],
    (NAMESPACE, "checkout"): ["consume", "produce"],
    (NAMESPACE, "west"): ["replicate"],
    (ORDERS, "billing"): ["consume"],
    (CUSTOMERS, "user:ada"): ["admin"],
}
FIELDS = [
    {"name": "name", "type": "string"},
    {"name": "city", "type": "string", "default": ""},
    {"name": "age", "type": "int", "default": 0},
]
SCHEMAS = [json.dumps({"type": "record", "name": "Customer", "fields": FIELDS[:end]}) for end in (1, 2, 3)]
RECORDS = [{"name": "Ada"}, {"name": "Bob", "city": "Oslo"}, {"name": "Cy", "city": "Rome", "age": 36}]
MESSAGES_PER_LAYOUT = 40
READ_MESSAGES = 55
"""The ordered readers stop here, between the split and the merge."""


def make_order(number: int) -> dict[str, Any]:
    """Return the arguments of `send`. Some orders have no key, no value, or a large one."""
    unusual_values = {5: None, 45: b"", 85: bytes(range(256)) * 4_000}
    return {
        "key": None if number % 20 == 19 else f"customer-{number % 12}",
        "value": unusual_values.get(number, b"\xff order %d" % number),
        "properties": {"number": str(number), "note": "grüße"},
        "event_time_ms": 1_700_000_000_000 + number,
    }


def get_number(message: Any) -> int:
    return int(message.properties["number"])


def write_access(admin: Admin) -> dict[str, str]:
    """Return a valid token and a revoked one."""
    admin.create_user("ada", "a password that only this test knows")
    for (scope, role), actions in GRANTS.items():
        grant = (admin.grant_on_tenant, admin.grant_on_namespace, admin.grant_on_topic)[scope.count("/")]
        grant(scope, role, actions)
    admin.grant_on_installation("monitor", ["metrics"])

    valid, revoked = admin.mint_token("billing"), admin.mint_token("billing")
    admin.revoke_token(revoked["id"])
    return {"valid": valid["token"], "revoked": revoked["token"]}


def write_orders(admin: Admin) -> list[tuple[int, int]]:
    """Write before a split, before a merge, after it and in a transaction. Return each order's id."""
    admin.set_policy(ORDERS, {"enabled": False})
    admin.create_subscription(ORDERS, "unread", roles=["billing"])
    receipts = []

    def send(producer: Producer[Any], count: int, **options: Any) -> None:
        for _ in range(count):
            receipts.append(producer.submit(**make_order(len(receipts)), **options))
        producer.flush()

    with Producer(topic=ORDERS) as plain, Producer(topic=ORDERS, compression="zstd") as compressing:
        send(plain, MESSAGES_PER_LAYOUT)
        admin.split(ORDERS, 0)
        send(compressing, MESSAGES_PER_LAYOUT)
        admin.merge(ORDERS, [1, 2])

        with TransactionClient() as transactions:
            with transactions.transaction() as aborted:
                plain.send("customer-0", b"aborted", transaction=aborted)
                aborted.abort()
            with transactions.transaction() as committed:
                send(plain, 3, transaction=committed)
        send(plain, MESSAGES_PER_LAYOUT)

    return [(receipt.result().segment_id, receipt.result().offset) for receipt in receipts]


def read_orders(count: int) -> dict[str, Any]:
    """Return the numbers of the orders that each subscription has finished, and the group's checkpoint."""
    with StreamConsumer(topic=ORDERS, subscription="stream") as stream:
        in_order = list(islice(stream, READ_MESSAGES))
        stream.acknowledge_batch(in_order)

    with StreamConsumer(topic=ORDERS, subscription="by-key") as stream:
        messages = islice(stream, MESSAGES_PER_LAYOUT)
        by_key = [message for message in messages if message.key != "customer-3"]
        for message in by_key:
            stream.acknowledge_individually(message)

    with QueueConsumer(topic=ORDERS, subscription="queue", ack_timeout_seconds=600) as queue:
        jobs = [message for message in islice(queue, count) if get_number(message) % 3]
        queue.acknowledge_batch(jobs)

    with CheckpointConsumer(topic=ORDERS, group="group") as member:
        counted = list(islice(member, READ_MESSAGES))
        checkpoint = member.checkpoint()
        member.commit(checkpoint)

    finished = {"stream": in_order, "by-key": by_key, "queue": jobs, "group": counted}
    return {
        "finished": {name: list(map(get_number, messages)) for name, messages in finished.items()},
        "checkpoint": checkpoint.to_text(),
    }


def write_reminders(admin: Admin) -> int:
    """Delay one message briefly, and one for a day. Return when that one is due, in Unix ms."""
    tomorrow = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    admin.create_subscription(REMINDERS, "queue", kind="QUEUE")
    with Producer(topic=REMINDERS) as producer:
        producer.send("ada", b"tomorrow", deliver_at=tomorrow)
        producer.send("bob", b"soon", deliver_after=timedelta(seconds=5))
    return int(tomorrow.timestamp()) * 1000


def write_customers() -> None:
    for schema, record in zip(SCHEMAS, RECORDS, strict=True):
        with Producer(topic=CUSTOMERS, serializer=Serializer.avro(schema)) as producer:
            producer.send("customer", record)


def main() -> None:
    with Admin() as admin:
        admin.create_tenant(TENANT, admin_roles=["owner"])
        admin.create_namespace(NAMESPACE)
        for topic in (ORDERS, REMINDERS, CUSTOMERS):
            admin.create_topic(topic, properties=TOPIC_PROPERTIES)

        tokens = write_access(admin)
        ids = write_orders(admin)
        positions = read_orders(len(ids))
        write_customers()
        due_ms = write_reminders(admin)

    record = {"sdk": scalable.client.__file__, "tokens": tokens, "ids": ids, "due_ms": due_ms, **positions}
    json.dump(record, sys.stdout)


if __name__ == "__main__":
    main()
