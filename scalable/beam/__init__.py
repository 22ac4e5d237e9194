"""Read and write topics in Apache Beam pipelines. This package needs the `beam` extra."""

from scalable.beam.read import ReadFromTopic
from scalable.beam.write import WriteToTopic
from scalable.client.reading.messages import TopicMessage
from scalable.client.reading.topics import DataLoss, TopicChanged

__all__ = ["DataLoss", "ReadFromTopic", "TopicChanged", "TopicMessage", "WriteToTopic"]
