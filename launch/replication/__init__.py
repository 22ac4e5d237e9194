"""The demo and the soak test of geo-replication. Both run two temporary installations."""
