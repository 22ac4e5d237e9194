"""Errors of schemas and typed values."""

from scalable.domain.errors.base import Conflict, InvalidRequest, NotFound, PreconditionFailed, ScalableError


class SchemaInvalid(ScalableError):
    code = "schema_invalid"
    http_status = 422
    message_template = "Invalid schema: {problem}."
    hint_template = "Correct the schema's type or definition."
    problem: str


class SchemaIncompatible(Conflict):
    code = "schema_incompatible"
    message_template = "The schema is incompatible with the topic's under the strategy {strategy}: {problem}."
    hint_template = "Correct the schema, or change the topic's schema compatibility strategy."
    strategy: str
    problem: str


class SchemaHistoryExists(Conflict):
    code = "schema_history_exists"
    message_template = "Topic {topic} already has schemas."
    hint_template = "Import the history into a new topic, or register each version."
    topic: str


class SchemasInUse(Conflict):
    code = "schemas_in_use"
    message_template = "Topic {topic} has connected producers, which may still write with a deleted schema."
    hint_template = "Stop them. If they use only current versions, pass force=true (--force)."
    topic: str


class SchemasNeeded(Conflict):
    code = "schemas_needed"
    message_template = "The dead letters in {dead_letter_topic} may need a deleted schema of topic {topic}."
    hint_template = "Redrive or discard them. If they have only current versions, pass force=true (--force)."
    topic: str
    dead_letter_topic: str


class SchemaNotFound(NotFound):
    code = "schema_not_found"
    message_template = "Topic {topic} has no {wanted}."
    hint_template = "List the topic's schemas, or register one."
    topic: str
    wanted: str


class SchemaLimitExceeded(PreconditionFailed):
    code = "schema_limit_exceeded"
    message_template = "{resource} has reached its limit of {limit}."
    hint_template = "Use an existing version, or have an administrator run `schemas prune`."
    resource: str
    limit: str


class SchemaVersionRequired(InvalidRequest):
    """The topic has several Avro or key-value versions, or a binary schema that has replaced another."""

    code = "schema_version_required"
    message_template = "The value has no schema version, and the topic's versions may decode it differently."
    hint_template = (
        "Use a typed serializer, or state the version that encoded the bytes: schema_version in the SDK, "
        "the outbox and the connectors, schemaVersion in REST, or --schema-version in the CLI."
    )


class ValueUndecodable(InvalidRequest):
    code = "value_undecodable"
    message_template = "Cannot decode the value with its schema: {problem}."
    hint_template = "Check that the producer uses this schema, or read the value as bytes."
    problem: str


class ValueUnencodable(InvalidRequest):
    code = "value_unencodable"
    message_template = "Cannot encode the value with its schema: {problem}."
    hint_template = "Correct the value, so that it fits the schema."
    problem: str
