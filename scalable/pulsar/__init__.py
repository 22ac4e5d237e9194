"""Connections to an Apache Pulsar cluster."""
