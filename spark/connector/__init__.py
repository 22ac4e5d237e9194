"""The `scalable-topic` data source for reading and writing topics from Spark."""
