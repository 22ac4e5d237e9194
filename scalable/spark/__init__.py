"""The `scalable-topic` data source for Spark, which needs the `spark` extra."""

from scalable.spark.sink import by_key
from scalable.spark.source import DataLoss, ScalableTopicSource, TopicChanged

__all__ = ["DataLoss", "ScalableTopicSource", "TopicChanged", "by_key"]
