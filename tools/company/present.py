"""Create what the company has today, through the public API."""

import json
import random

from launch.data_directory import RunningServices
from launch.traffic import POLICY
from scalable.client import Admin, QueueConsumer
from tools.company import plan

OLD_TOPIC_SEGMENTS = 24
MESSAGES_PER_TOPIC = 20
LAG_THRESHOLD_SECONDS = 60
TIMEOUT_SECONDS = 60


def create_tenants(admin: Admin, *, password: str) -> None:
    """Create the tenants, their namespaces and two users: `maria` runs a tenant, and `viewer` only looks."""
    for tenant in plan.TENANTS:
        admin.create_tenant(tenant)
    for namespace in plan.NAMESPACES:
        admin.create_namespace(namespace)
    admin.apply_changes(
        [{"target": "commerce/checkout-prod", "setting": "lagThreshold", "new": LAG_THRESHOLD_SECONDS}]
    )

    admin.create_user("maria", password)
    admin.update_tenant("commerce", admin_roles=["user:maria"])
    admin.create_user("viewer", password)
    admin.grant_on_namespace("commerce/checkout-prod", "user:viewer", ["lookup"])


def create_topics(admin: Admin) -> None:
    for topic in plan.TOPICS:
        admin.create_topic(
            topic.path,
            initial_segments=OLD_TOPIC_SEGMENTS if topic.path == plan.OLD_TOPIC else 1,
            properties={"env": topic.stage, "team": topic.team},
        )

    admin.set_retention(plan.OLD_TOPIC, -1)
    admin.set_policy(plan.OLD_TOPIC, {"enabled": False})

    for version in range(3):
        admin.register_schema(plan.ORDERS, "JSON", json.dumps(plan.make_schema(version)))
    admin.register_schema(plan.AVRO_TOPIC, "AVRO", json.dumps(plan.make_schema(1)))


def publish_messages(admin: Admin) -> None:
    for topic in plan.TOPICS:
        if topic.is_unused:
            continue

        count = sum(plan.FAILURES.values()) if topic.path == plan.ORDERS else MESSAGES_PER_TOPIC
        events = (plan.make_event(topic.path) for _ in range(count))
        messages = [{"key": key, "value": value, "properties": {"region": "eu"}} for key, value in events]
        admin.publish_messages(topic.path, messages)


def create_subscriptions(admin: Admin) -> None:
    """Subscribe the applications. Only a retired one and the failing mailer start with a backlog."""
    for application in plan.APPLICATIONS:
        for topic in application.topics:
            has_backlog = application.is_retired or (application, topic) == (plan.MAILER, plan.ORDERS)
            admin.create_subscription(
                topic,
                application.name,
                kind=application.kind,
                initial_position="earliest" if has_backlog else "latest",
            )


def fail_messages(services: RunningServices) -> None:
    """Let the mailer fail on its backlog, which moves to its dead-letter topic."""
    reasons = [reason for reason, count in plan.FAILURES.items() for _ in range(count)]
    random.shuffle(reasons)

    with QueueConsumer(
        services.url, plan.ORDERS, plan.MAILER.name, services.admin_token, max_deliveries=1
    ) as consumer:
        for reason in reasons:
            consumer.negative_acknowledge(consumer.receive(timeout_seconds=TIMEOUT_SECONDS), reason=reason)
        consumer.flush()


def start_autoscaling(admin: Admin) -> None:
    """Lower the thresholds of two topics to the scale of the live traffic."""
    admin.set_policy(plan.ORDERS, {**POLICY, "minSegments": 3})
    admin.set_policy(
        plan.LIMITED_TOPIC,
        {**POLICY, "maxSegments": 2, "splitMsgRateInThreshold": 5, "mergeMsgRateInThreshold": 2},
    )
