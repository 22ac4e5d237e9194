from scalable.spark import DataLoss, ScalableTopicSource, TopicChanged

__all__ = ["DataLoss", "ScalableTopicSource", "TopicChanged"]
