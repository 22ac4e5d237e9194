"""Errors in the migration of a Pulsar topic."""

from scalable.domain.errors.base import Conflict, NotFound, PreconditionFailed


class MigrationNotFound(NotFound):
    code = "migration_not_found"
    message_template = "Topic {topic} has no migration."
    hint_template = "List the migrations to check the name. A migration is named after its new topic."
    topic: str


class TopicMigrating(Conflict):
    """See [Copy a Pulsar topic](docs/how-to/migrate-from-pulsar.md)."""

    code = "topic_migrating"
    message_template = "Pulsar topic {source} is being migrated to {topic}."
    hint_template = "Run `scalable-topics migrations cut-over` or `scalable-topics migrations cancel` first."
    topic: str
    source: str


class MigrationStateConflict(Conflict):
    code = "migration_state_conflict"
    message_template = "Cannot {action} the migration to {topic}, because it is {state}."
    hint_template = "Check its state with `scalable-topics migrations get`."
    topic: str
    action: str
    state: str


class SourceNotFound(NotFound):
    code = "source_not_found"
    message_template = "Pulsar topic {source} does not exist."
    hint_template = "{remedy}"
    source: str
    remedy: str = "Check the name, and that PULSAR_ADMIN_URL names the right cluster."


class SourceInUse(Conflict):
    code = "source_in_use"
    message_template = (
        "Pulsar topic {source} has connected clients (producers: {producers}, consumers: {consumers})."
    )
    hint_template = "Stop them before the cut-over. `force` allows connected consumers, but never producers."
    source: str
    producers: int
    consumers: int


class CutOverRefused(Conflict):
    code = "cut_over_refused"
    message_template = "The cut-over would affect applications. {warnings}"
    hint_template = "Resolve each warning, or `accept` its kind. A subscription's type must be chosen."
    warnings: str


class SourceNotMigratable(PreconditionFailed):
    code = "source_not_migratable"
    message_template = "Cannot migrate {source}: {problem}."
    hint_template = "{remedy}"
    source: str
    problem: str
    remedy: str


class MigrationRefused(PreconditionFailed):
    """See [Migrate a classic topic](docs/how-to/migrate-in-place.md). The preview lists each refusal."""

    code = "migration_refused"
    message_template = "Cannot migrate {source} in place. {problems}"
    hint_template = "{remedies}"
    source: str
    kinds: list[str]
    problems: str
    remedies: str


class CopyMismatch(Conflict):
    code = "copy_mismatch"
    message_template = "The copy of {source} cannot be verified: {problem}."
    hint_template = "Remove the cause, cancel the migration and start it again."
    source: str
    problem: str
