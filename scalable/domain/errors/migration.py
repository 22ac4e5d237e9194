"""Errors in the migration of a Pulsar topic."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class MigrationNotFound(ScalableError):
    """Topic {topic} has no migration."""

    code = "migration_not_found"
    hint_template = "List the migrations to check the name. A migration is named after its new topic."
    topic: str


class TopicMigrating(ScalableError):
    """Pulsar topic {source} is being migrated to {topic}."""

    code = "topic_migrating"
    hint_template = "Run `scalable-topics migrations cut-over` or `scalable-topics migrations cancel` first."
    topic: str
    source: str


class MigrationStateConflict(ScalableError):
    """Cannot {action} the migration to {topic}, because it is {state}."""

    code = "migration_state_conflict"
    hint_template = "Check its state with `scalable-topics migrations get`."
    topic: str
    action: str
    state: str


class SourceNotFound(ScalableError):
    """Pulsar topic {source} does not exist."""

    code = "source_not_found"
    hint_template = "Check the name, and that PULSAR_ADMIN_URL names the right cluster."
    source: str


class SourceInUse(ScalableError):
    """Pulsar topic {source} has connected clients (producers: {producers}, consumers: {consumers})."""

    code = "source_in_use"
    hint_template = "Stop them before the cut-over. `force` allows connected consumers, but never producers."
    source: str
    producers: int
    consumers: int


class SourceNotMigratable(ScalableError):
    """Cannot migrate {source}: {problem}."""

    code = "source_not_migratable"
    hint_template = "{remedy}"
    source: str
    problem: str
    remedy: str


class CopyMismatch(ScalableError):
    """The copy of {source} cannot be verified: {problem}."""

    code = "copy_mismatch"
    hint_template = "Remove the cause, cancel the migration and start it again."
    source: str
    problem: str
