"""The consumers of Pulsar's clients."""
