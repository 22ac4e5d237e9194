"""The same work for Apache Pulsar and for Scalable Topics, through their Python clients and REST APIs."""
