"""Copied values keep their schemas. The test calls the writer as Spark would."""

from types import SimpleNamespace

import pyarrow as pa
import pytest
from pyspark import TaskContext
from pyspark.sql.pandas.types import from_arrow_schema

from scalable.client import Admin
from scalable.domain.errors import Forbidden, SchemaIncompatible, SchemaNotFound, SchemaVersionRequired
from scalable.spark import ScalableTopicSource
from tests.support.processes import LiveNode
from tests.support.schemas import BILLS, ORDER
from tools.sandbox import token

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_rows_of_several_topics_keep_their_schemas(
    live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(*origins: tuple[str | None, int | None]) -> None:
        rows = pa.RecordBatch.from_pylist(
            [
                {"value": str(number), "schema_topic": topic, "schema_version": version}
                for number, (topic, version) in enumerate(origins)
            ]
        )
        options = {"url": live_node.url, "token": token("job"), "topic": "copy", "orderBy": "value"}
        ScalableTopicSource(options).writer(from_arrow_schema(rows.schema), False).write(iter([rows]))

    monkeypatch.setattr(TaskContext, "get", lambda: SimpleNamespace(partitionId=lambda: 0))
    with Admin(live_node.url, live_node.admin_token) as admin:
        for topic, schemas in {"a": BILLS[:2], "b": BILLS[::-1], "c": [ORDER], "copy": []}.items():
            admin.create_topic(topic)
            admin.grant_on_topic(topic, "job", ["read" if schemas else "produce"])
            for schema in schemas:
                admin.register_schema(topic, "AVRO", schema)

        write(("a", 0))
        write(("b", 0), ("b", 2), ("a", 0))
        with pytest.raises(SchemaVersionRequired):
            write(("a", 0), (None, None))
        for origin, error in (
            (("c", 0), SchemaIncompatible),
            (("copy", 9), SchemaNotFound),
            (("secret", 0), Forbidden),
            ((None, 0), ValueError),
        ):
            with pytest.raises(error):
                write(("a", 0), origin)

        messages = sorted(admin.browse_messages("copy")["messages"], key=lambda each: each["offset"])
        stored = [admin.get_schema("copy", each["schemaVersion"])["data"] for each in messages]
        assert list(map(BILLS.index, stored)) == [0, 2, 0, 0, 0]
