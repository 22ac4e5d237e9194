"""The `scalable-topic` data source for Spark, which needs the `spark` extra."""

from scalable.client.reading.topics import DataLoss, TopicChanged
from scalable.spark.schemas import decode_value
from scalable.spark.sink import by_key
from scalable.spark.source import ScalableTopicSource

__all__ = ["DataLoss", "ScalableTopicSource", "TopicChanged", "by_key", "decode_value"]
