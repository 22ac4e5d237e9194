"""The replicator process, which sends the messages of replicated topics to the peers."""
