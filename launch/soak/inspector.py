"""Poll the subscriptions' assignments and check their invariants."""

import asyncio
from collections.abc import Mapping
from typing import Any

import httpx

from launch.soak.invariants import InvariantChecker, Ownership, Snapshot
from launch.soak.plan import Role, SoakPlan
from scalable.client import Admin, ConnectionLost
from scalable.domain.errors import ScalableError

GROUPS = (Role.STREAM, Role.CHECKPOINT, Role.STREAM_PROCESSOR)


class Inspector:
    def __init__(self, plan: SoakPlan, admin: Admin) -> None:
        self._admin, self._topics = admin, plan.subscriptions
        self._interval_seconds = plan.inspection_interval_seconds
        self.checkers = {group: InvariantChecker() for group in GROUPS if group in self._topics}

    @property
    def violations(self) -> list[str]:
        return [
            f"{group}: {violation}"
            for group, checker in self.checkers.items()
            for violation in checker.violations
        ]

    @property
    def snapshots(self) -> int:
        """The number of assignments checked."""
        return sum(checker.snapshots for checker in self.checkers.values())

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_seconds)
            for group, checker in self.checkers.items():
                snapshot = await asyncio.to_thread(self._fetch, group)
                if snapshot is not None:
                    checker.check(snapshot)

    def _fetch(self, group: Role) -> Snapshot | None:
        """Fetch a snapshot. Return None if no node responds or the group does not exist yet."""
        try:
            topic = self._admin.get_topic(self._topics[group])
            assignments = self._admin.get_assignments(self._topics[group], group)
            subscription = self._admin.get_subscription(self._topics[group], group)
        except (ScalableError, ConnectionLost, httpx.HTTPError):
            return None
        return build_snapshot(topic, assignments, subscription)


def build_snapshot(
    topic: Mapping[str, Any], assignments: Mapping[str, Any], subscription: Mapping[str, Any]
) -> Snapshot:
    """Combine three REST responses, which must have been fetched in argument order."""
    return Snapshot(
        incarnation=topic["incarnation"],
        term=assignments["leader"]["term"],
        generation=assignments["generation"],
        consumers=tuple(sorted(consumer["consumerName"] for consumer in assignments["consumers"])),
        owned=tuple(
            Ownership(
                unit=(unit["segmentId"], unit["bucket"]),
                owner=consumer["consumerName"],
                next_owner=unit["nextOwner"],
                generation=unit["generation"],
            )
            for consumer in assignments["consumers"]
            for unit in consumer["units"]
        ),
        parents={int(key): tuple(each["parentIds"]) for key, each in topic["segments"].items()},
        # A CHECKPOINT group drains a segment when a member reports its end. The backlog follows the last
        # commit and can lag behind, so it is not checked.
        backlogs={
            int(key): each["msgBacklog"]
            for key, each in subscription["segments"].items()
            if subscription["type"] != "CHECKPOINT"
        },
        waits={int(key): tuple(ancestors) for key, ancestors in assignments["waitsFor"].items()},
    )
