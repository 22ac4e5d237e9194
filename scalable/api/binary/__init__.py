"""The listener for Apache Pulsar's binary protocol (see docs/design/binary-protocol.md)."""
