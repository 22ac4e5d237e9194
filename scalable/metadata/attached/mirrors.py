"""Queries for the mirrors of attached topics. Writers must hold the topic lock."""

from collections.abc import Collection, Mapping
from typing import Any, cast

import msgspec
from django.db.models import Q

from scalable.domain.attached.control import STALE_AFTER_SECONDS, Attachment, Mode
from scalable.domain.attached.names import tenant_prefix
from scalable.domain.attached.stats import Observation, RemoteSubscription
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata.clock import ClockTimestamp, optional_milliseconds, seconds_from_now, to_datetime
from scalable.models import AttachedTopic, Namespace, SegmentLoad, Subscription


def read(incarnation: int) -> Attachment:
    """Return the state of an attached topic, or raise TopicNotFound."""
    for attachment in _select(pk=incarnation):
        return attachment
    raise TopicNotFound(topic=f"#{incarnation}")


def read_many(incarnations: Collection[int]) -> dict[int, Attachment]:
    """Return attachments by incarnation. An empty collection needs no query."""
    return {each.incarnation: each for each in _select(pk__in=incarnations)} if incarnations else {}


def list_for_cluster(cluster: str) -> list[Attachment]:
    return _select(cluster__name=cluster)


def list_managed_namesakes(remote_name: TopicName) -> list[Attachment]:
    """Return the topics of all clusters that have this name in Pulsar and a saved override."""
    return _select(remote_name=str(remote_name), override_saved=True)


def _select(**conditions: Any) -> list[Attachment]:
    rows = AttachedTopic.objects.filter(**conditions).select_related("cluster").order_by("pk")
    is_fresh = Q(error=None, polled_at__gt=seconds_from_now(-STALE_AFTER_SECONDS))
    return [
        Attachment(
            incarnation=row.pk,
            cluster=row.cluster.name,
            remote_name=TopicName.parse(row.remote_name),
            mode="observe" if row.cluster.detaching else cast(Mode, row.mode or row.cluster.mode),
            topic_mode=cast(Mode | None, row.mode),
            stale=not row.is_fresh,
            error=row.error,
            polled_at_ms=optional_milliseconds(row.polled_at),
            autoscaler_off=row.autoscaler_off,
            override_saved=row.override_saved,
            saved_override=row.saved_override,
            epoch_offset=row.epoch_offset,
        )
        for row in rows.defer("observation", "cluster__ca_certificate").annotate(is_fresh=is_fresh)
    ]


def read_observation(incarnation: int) -> Observation:
    """Return the last successful poll of a topic, or an empty one."""
    return read_observations([incarnation]).get(incarnation, Observation())


def read_observations(incarnations: Collection[int]) -> dict[int, Observation]:
    rows = AttachedTopic.objects.filter(pk__in=incarnations).values_list("pk", "observation")
    return {key: msgspec.convert(body, Observation, str_keys=True) for key, body in rows}


def list_empty_namespaces(cluster: str) -> list[NamespaceName]:
    rows = Namespace.objects.filter(tenant__startswith=tenant_prefix(cluster), topics=None)
    return [NamespaceName(row.tenant, row.name) for row in rows]


def insert(incarnation: int, *, cluster_id: int, remote_name: TopicName, epoch_offset: int) -> None:
    AttachedTopic.objects.create(
        topic_id=incarnation, cluster_id=cluster_id, remote_name=str(remote_name), epoch_offset=epoch_offset
    )


def update(incarnation: int, **columns: Any) -> None:
    AttachedTopic.objects.filter(pk=incarnation).update(**columns)


def write_observation(incarnation: int, observation: Observation) -> None:
    body = msgspec.to_builtins(observation, str_keys=True)
    update(incarnation, observation=body, polled_at=to_datetime(observation.at_ms), error=None)


def write_subscriptions(incarnation: int, remote: Mapping[str, RemoteSubscription]) -> bool:
    """Make a mirror's subscriptions and consumer counts match Pulsar's. Return whether they changed."""
    rows = Subscription.objects.filter(topic_id=incarnation)
    stored = set(rows.values_list("name", "type", "remote_consumers"))
    wanted = {(name, each.type.value, len(each.consumers)) for name, each in remote.items()}
    if stored == wanted:
        return False
    # The lock makes the cascade see the rows that the stats collector is adding.
    rows.filter(pk__in=[row.pk for row in rows.exclude(name__in=list(remote)).select_for_update()]).delete()
    Subscription.objects.bulk_create(
        (
            Subscription(
                topic_id=incarnation,
                name=name,
                type=kind,
                remote_consumers=count,
                created_at=ClockTimestamp(),
            )
            for name, kind, count in wanted - stored
        ),
        update_conflicts=True,
        unique_fields=["topic", "name"],
        update_fields=["type", "remote_consumers"],
    )
    return True


def delete_loads(incarnation: int, *, keep: Collection[int] = ()) -> bool:
    """Make the load unknown for all segments but those in `keep`. Return whether any load was known."""
    deleted, _ = SegmentLoad.objects.filter(topic_id=incarnation).exclude(segment_id__in=keep).delete()
    return bool(deleted)


def delete(incarnation: int) -> None:
    AttachedTopic.objects.filter(pk=incarnation).delete()
