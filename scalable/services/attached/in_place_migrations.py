"""End migrations in place that cannot go on. The package `in_place_migration` runs them."""

import logging

from django.db import transaction

from scalable.domain.errors import AttachedClusterNotFound, AttachmentConflict, ScalableError
from scalable.domain.in_place_migration.plan import InPlaceState
from scalable.metadata import in_place_migration as migrations
from scalable.metadata.in_place_migration import InPlaceRecord
from scalable.services import audit

logger = logging.getLogger(__name__)


@transaction.atomic
def fail(migration: InPlaceRecord, error: ScalableError) -> None:
    """End a migration for good. Its prepared segments stay in Pulsar. Raises LeaseLost."""
    logger.warning("The migration of %s has failed: %s", migration.topic, error)
    after = {"state": migration.state.value, "code": error.code, "reason": error.reason}

    migration.state = InPlaceState.FAILED
    migration.details.error = error.to_json()
    migrations.save(migration)
    audit.record("migration.fail", migration.topic, after=after)


def end_migrations(cluster: str, *, force: bool) -> None:
    """Give up the migrations of a detaching cluster. Raises AttachmentConflict without `force`."""
    for unfinished in migrations.unfinished(cluster):
        if not force:
            remedy = "Wait until the migration has ended, cancel it, or detach with force."
            raise AttachmentConflict(
                cluster=cluster, problem=f"{unfinished.topic} is being migrated", remedy=remedy
            )

        migration = migrations.take_over(unfinished)
        if migration.state.is_finished:
            continue
        if migration.state is not InPlaceState.PREPARING:
            migration.details.findings.append(
                "Pulsar may have migrated the topic. Check its policies and its subscriptions' cursors there."
            )
        fail(migration, AttachedClusterNotFound(cluster=cluster))
