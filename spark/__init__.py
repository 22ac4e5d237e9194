"""Spark jobs that process load data, and a Spark data source for topics."""
