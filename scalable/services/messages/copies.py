"""Copy a stored message, for a resend or a redrive. A copy keeps every field that is not named here."""

from msgspec import UNSET
from msgspec.structs import replace

from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter, ValueUnencodable
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import REDRIVE_OF
from scalable.domain.unix_times import refuse_seconds
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.decoder import schema_key
from scalable.services.messages.publish import NewMessage
from scalable.services.messages.values import Encoder, WriterSchemas
from scalable.wire.json_messages import MessageChanges
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record
from scalable.wire.records.header import NO_SEQUENCE, BatchAttributes


def copy_message(record: Record, attributes: BatchAttributes) -> NewMessage:
    """The copy is not delayed or deduplicated, and can share a batch with others."""
    return NewMessage(
        replace(record, sequence=NO_SEQUENCE), attributes=replace(attributes, is_unbatched=False)
    )


def edit_message(copy: NewMessage, changes: MessageChanges, encoder: Encoder) -> NewMessage:
    """Raises ValueUnencodable or SchemaNotFound."""
    original = copy.record
    stated = {name: getattr(changes, name) for name in ("key", "properties", "event_time_ms")}
    record = replace(original, **{name: value for name, value in stated.items() if value is not UNSET})
    if record.key != original.key:  # Pulsar's clients would still get the old key from these.
        properties = {
            name: value for name, value in record.properties.items() if name not in reserved.KEY_NAMES
        }
        record = replace(record, properties=properties)

    refuse_seconds("deliverAtMs", changes.deliver_at_ms)
    edited = copy._replace(record=record, deliver_at_ms=changes.deliver_at_ms)
    if not changes.has_value:
        return edited

    if original.is_encrypted:
        raise ValueUnencodable(problem="it is encrypted, so only a Pulsar client can send a new one")
    edited = edited._replace(record=replace(record, value=changes.read_value()))

    # By default, a value is encoded with its schema unless it was given as bytes.
    should_encode = changes.value_base64 is UNSET if changes.encode is None else changes.encode
    return encoder.encode(edited, original=original) if should_encode else edited


def read_copy(
    *, name: TopicName, segment_id: int, offset: int, changes: MessageChanges, subject: Subject
) -> NewMessage:
    """Return a copy for the same topic. Raises InvalidParameter, or errors of `browse` or `edit_message`."""
    messages = browse(name=name, filters=Filters(segment_id, offset), count=1).messages
    if not messages or messages[0].offset != offset:
        problem = f"{name} has no message {segment_id}:{offset}"
        raise InvalidParameter(parameter="offset", value=offset, problem=problem)

    original = messages[0]
    key = schema_key(original.record, original.header.attributes, original.stored_at_ms)
    version = WriterSchemas(name, subject).renumber(key, name)
    copy = copy_message(original.record, original.header.attributes).with_version(version)
    with Encoder(name) as encoder:
        edited = edit_message(copy, changes, encoder)

    # A reader that drops redriven copies must not drop the new message.
    properties = dict(edited.record.properties)
    properties.pop(REDRIVE_OF, None)
    return edited._replace(record=replace(edited.record, properties=properties))
