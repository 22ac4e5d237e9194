"""Admin operations for migrations of Pulsar topics."""

from collections.abc import Collection, Mapping
from typing import cast

from scalable.client.admin.http import RestClient, page_items, topic_path
from scalable.domain.names import TopicName
from scalable.wire import rest


class MigrationAdmin(RestClient):
    """Migration methods of `Admin`. They require a superuser."""

    def migrate(
        self,
        topic: TopicName | str,
        *,
        source: str | None = None,
        segments: int | None = None,
        subscription_types: Mapping[str, rest.SubscriptionMode] | None = None,
        terminate_source: str | None = None,
    ) -> rest.Migration:
        """Start copying a Pulsar topic to this server, or migrating it in place. Requires a superuser.

        During a copy, the clients keep running, and the new topic exists only after `cut_over_migration`.
        A name that begins with `pulsar.CLUSTER.` migrates that attached cluster's classic topic in place
        instead. That cannot be undone, and takes only `terminate_source`.

        Args:
            topic: The name of the new topic.
            source: The partitioned or plain Pulsar topic. Defaults to the one with the same name.
            segments: The number of active segments. Defaults to the number of partitions.
            subscription_types: Types by subscription name, in place of those that Pulsar reports.
            terminate_source: Confirms a migration in place with the topic's name in Pulsar.

        Raises:
            MigrationRefused: The migration in place could lose messages, or is not possible.
            PulsarNotConfigured: The server has no Pulsar cluster.
            SourceNotFound: The source does not exist.
            SourceNotMigratable: The source cannot be copied completely.
            TopicExists: The new topic already exists.
            TopicMigrating: One of the topics is part of an unfinished migration.
        """
        body = {
            "source": source,
            "segments": segments,
            "subscriptionTypes": dict(subscription_types or {}),
            "terminateSource": terminate_source,
        }
        return cast("rest.Migration", self._object("POST", topic_path(topic, "migrate"), json=body))

    def preview_migrate(
        self,
        topic: TopicName | str,
        *,
        source: str | None = None,
        segments: int | None = None,
        subscription_types: Mapping[str, rest.SubscriptionMode] | None = None,
    ) -> rest.MigrationPreview:
        """Return what `migrate` would copy and its warnings, or raise its errors. Nothing changes.

        For a migration in place, `inPlace` lists the refusals, what is kept and lost, and what applications
        must change.

        Args:
            topic: The name of the new topic.
            source: The partitioned or plain Pulsar topic. Defaults to the one with the same name.
            segments: The number of active segments. Defaults to the number of partitions.
            subscription_types: Types by subscription name, in place of those that Pulsar reports.
        """
        body = {"source": source, "segments": segments, "subscriptionTypes": dict(subscription_types or {})}
        path = topic_path(topic, "migrate")
        return cast(
            "rest.MigrationPreview", self._object("POST", path, params={"preview": "true"}, json=body)
        )

    def list_migrations(self, *, limit: int = 100, offset: int = 0) -> list[rest.Migration]:
        """Return migrations, newest first.

        Args:
            limit: The page size.
            offset: The number of results to skip.
        """
        page = self._json("GET", "/admin/v2/scalable-migrations", params={"limit": limit, "offset": offset})
        return page_items(page, "migrations")

    def get_migration(self, topic: TopicName | str) -> rest.Migration:
        """Return the state and progress of the latest migration to a topic.

        Raises:
            MigrationNotFound: The topic has no migration.
        """
        return cast("rest.Migration", self._object("GET", topic_path(topic, "migration")))

    def cut_over_migration(
        self,
        topic: TopicName | str,
        *,
        terminate_source: str,
        accept: Collection[rest.AcceptableKind] = (),
        force: bool = False,
        subscription_types: Mapping[str, rest.SubscriptionMode] | None = None,
    ) -> rest.Migration:
        """Start the cut-over, which terminates the source. This cannot be undone.

        A worker first finishes and verifies the copy. Poll `get_migration` until the state is COMPLETED
        or it reports an error.

        Args:
            topic: The name of the new topic.
            terminate_source: The name of the source, as a confirmation.
            accept: The kinds of the migration's `warnings` that may remain.
            force: Allow connected consumers. The new topic redelivers what they acknowledge afterwards.
            subscription_types: Types by subscription name, in place of those that Pulsar reports.

        Raises:
            MigrationNotFound: The topic has no migration.
            MigrationStateConflict: The migration is blocked, finished or already cutting over.
            CutOverRefused: A warning is neither resolved nor accepted.
            SourceInUse: The source has connected producers or consumers.
        """
        body = {
            "terminateSource": terminate_source,
            "accept": list(accept),
            "force": force,
            "subscriptionTypes": dict(subscription_types or {}),
        }
        return cast(
            "rest.Migration", self._object("POST", topic_path(topic, "migration", "cutOver"), json=body)
        )

    def resume_migration(self, topic: TopicName | str) -> rest.Migration:
        """Continue a blocked migration from where it stopped.

        Raises:
            MigrationNotFound: The topic has no migration.
            MigrationStateConflict: The migration is not blocked.
        """
        return cast("rest.Migration", self._object("POST", topic_path(topic, "migration", "resume")))

    def cancel_migration(self, topic: TopicName | str) -> rest.Migration:
        """Cancel a migration. A worker deletes the copy and the holding subscription in Pulsar.

        Raises:
            MigrationNotFound: The topic has no migration.
            MigrationStateConflict: The migration has finished, or may have changed its source.
        """
        return cast("rest.Migration", self._object("POST", topic_path(topic, "migration", "cancel")))
