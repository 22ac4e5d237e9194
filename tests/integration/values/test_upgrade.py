"""The messages that version 0.2 stored without a schema version get that of their time."""

import pytest
from django.core.management import call_command

from scalable.domain.schemas import Schema, SchemaType
from scalable.services import schemas
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support.topology import make_topic


@pytest.mark.slow
def test_upgrade_finds_when_each_deleted_version_was_current(transactional_db: None) -> None:
    topic, messages = make_topic("orders").name, [NewMessage(Record("k", b""))]
    schemas.register_schema(topic=topic, schema=Schema(SchemaType.INT8), role="test")
    publish(name=topic, messages=messages)
    schemas.delete_schemas(topic=topic)
    publish(name=topic, messages=messages)
    for kind in (SchemaType.STRING, SchemaType.DOUBLE):
        schemas.register_replicated_schema(topic=topic, schema=Schema(kind), role="test")
    publish(name=topic, messages=messages)

    try:
        call_command("migrate", "scalable", "0070", verbosity=0)
    finally:
        call_command("migrate", verbosity=0)

    found = browse(name=topic, filters=Filters(), count=10).messages
    assert [each.header.attributes.schema_version for each in found] == [0, 1, 1]
