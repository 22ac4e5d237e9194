"""Add a topic's new messages to a Parquet archive in Spark's storage, exactly once.

Usage: `python -m examples.archive_to_parquet TOPIC`. Run one process per topic at a time.
"""

import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from pyspark.sql import DataFrame, SparkSession

from scalable.locations import check_storage, storage_location
from spark.session import make_session


def archive(session: SparkSession, topic: str, location: str) -> None:
    def write(messages: DataFrame, batch_id: int) -> None:
        # After a crash, Spark repeats the batch with the same id and messages, which replace the first try.
        messages.write.parquet(f"{location}/messages/batch={batch_id}", mode="overwrite", compression="zstd")

    # The subscription makes the server keep the messages that are not archived yet.
    stream = session.readStream.format("scalable-topic").options(topic=topic, subscription="archive").load()
    writer = stream.writeStream.foreachBatch(write).trigger(availableNow=True)
    writer.start(checkpointLocation=f"{location}/checkpoint").awaitTermination()


def main(topic: str) -> None:
    storage = storage_location(os.environ)
    check_storage(storage)
    master = os.environ.get("SPARK_MASTER") or "local[2]"
    with (
        TemporaryDirectory() as scratch,
        make_session(name="archive", master=master, directory=Path(scratch), storage=storage) as session,
    ):
        archive(session, topic, f"{storage}/archive/{topic.removeprefix('topic://')}")


if __name__ == "__main__":
    main(sys.argv[1])
