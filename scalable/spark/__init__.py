"""The `scalable-topic` data source for Spark, which needs the `spark` extra."""

from scalable.spark.sink import by_key
from scalable.spark.source import ScalableTopicSource
from scalable.spark.topics import DataLoss, TopicChanged

__all__ = ["DataLoss", "ScalableTopicSource", "TopicChanged", "by_key"]
